// @ts-check
// Layout and fields that several staff forms share, and the reading of their values.

import { Form, html, Icon, ID_RULES, NumberField, TextField } from "../../ui/kit.js";

/** @typedef {import("../../ui/kit.js").View} View */
/** @typedef {import("../../ui/kit.js").FormValues} FormValues */

/** The id in the address of a page that creates a resource. No resource can have it. */
export const NEW = "_new";

/** @param {View[]} fields */
export const Row = (...fields) => html`<div class="field-grid">${fields}</div>`;

/**
 * Fields that are seldom needed. They open if the browser rejects one of them.
 * @param {string} title
 * @param {View[]} fields
 */
export const More = (title, ...fields) =>
  html`<details
    class="more"
    onInvalidCapture=${(/** @type {{ currentTarget: HTMLDetailsElement }} */ event) => (event.currentTarget.open = true)}
  >
    <summary>${title}</summary>
    <div class="stack">${fields}</div>
  </details>`;

/**
 * A link that looks like the main button of a page.
 * @param {string} label
 * @param {string} path
 */
export const CreateLink = (label, path) => html`<a class="button primary" href="#/${path}">${Icon("plus")}${label}</a>`;

/**
 * A form that fills a page. A caller who may not submit it can still read it.
 * @param {{ allowed: boolean, confirm: string, run: (form: FormValues) => unknown, children: View }} props
 */
export const Editor = ({ allowed, ...form }) =>
  html`<div class="editor">
    ${allowed ? Form(form) : html`<fieldset class="stack" disabled>${form.children}</fieldset>`}
  </div>`;

/** @param {string} placeholder */
export const IdField = (placeholder, hint = "Lowercase letters, digits and hyphens. It cannot be changed.") =>
  TextField({ label: "ID", name: "resourceId", placeholder, hint, ...ID_RULES });

/**
 * The name for the id in an IdField.
 * @param {FormValues} form
 * @param {string} collection
 */
export const readName = (form, collection) => `${collection}/${form.text("resourceId")}`;

/**
 * A whole number that may be left empty. The placeholder is the meaning of an empty field.
 * @param {Parameters<typeof NumberField>[0] & { placeholder: string }} props
 */
export const Limit = (props) => NumberField({ ...props, ...{ required: false } });

/**
 * @param {FormValues} form
 * @param {string} name
 */
export const readLimit = (form, name) => (form.text(name) ? form.number(name) : undefined);

/**
 * The words of a field, separated by commas or white space.
 * @param {FormValues} form
 * @param {string} name
 */
export const readList = (form, name) =>
  form
    .text(name)
    .replace(/\s+[-–]\s+/g, "-")
    .split(/[\s,;]+/)
    .filter(Boolean);

/**
 * @template {string | undefined} T
 * @param {FormValues} form
 * @param {string} name
 * @param {{ value: T }[]} options
 */
export const readChoice = (form, name, options) => options.find(({ value }) => value === form.text(name))?.value;

/**
 * @param {{ value: string | undefined, label: string }[]} options
 * @param {string | undefined} value
 */
export const labelOf = (options, value) => options.find((option) => option.value === value)?.label;

/**
 * Public keys: one per line, or blocks as PuTTY saves them.
 * @param {FormValues} form
 * @param {string} name
 */
export const readKeys = (form, name) => [
  ...(form
    .lines(name)
    .join("\n")
    .match(/^-+ ?BEGIN [^]*?^-+ ?END .*|^[^#\n].*/gm) ?? []),
];
