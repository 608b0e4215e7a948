// @ts-check
// Submits a form, and shows the API's error in it.

import { useLayoutEffect, useRef, useState } from "preact/hooks";
import { Banner } from "./layout.js";
import { component, html } from "./view.js";
import { messageOf } from "./wording.js";

/** @typedef {import("./view.js").View} View */

/** The values of a submitted form, by the names of its fields. */
export class FormValues {
  /**
   * @param {HTMLFormElement} form
   * @param {FormValues} [initial] The values with which it was opened.
   */
  constructor(form, initial) {
    this.data = new FormData(form);
    this.initial = initial;
  }

  /**
   * The text as it was typed, for passwords.
   * @param {string} name
   */
  exact(name) {
    return String(this.data.get(name) ?? "");
  }

  /** @param {string} name */
  text(name) {
    return this.exact(name).trim();
  }

  /**
   * Zero if the field is empty.
   * @param {string} name
   */
  number(name) {
    return Number(this.text(name));
  }

  /** @param {string} name */
  checked(name) {
    return this.data.has(name);
  }

  /**
   * The values of all fields with this name, such as the checked ones of a group.
   * @param {string} name
   */
  all(name) {
    return this.data.getAll(name).map(String);
  }

  /**
   * The lines that are not empty.
   * @param {string} name
   */
  lines(name) {
    const lines = this.text(name).split("\n");
    return lines.map((line) => line.trim()).filter(Boolean);
  }

  /** @param {string} name */
  file(name) {
    const file = this.data.get(name);
    return file instanceof File && file.name ? file : undefined;
  }
}

/** @param {Record<string, string>} [pairs] */
export const pairLines = (pairs = {}) => Object.entries(pairs).map((pair) => pair.join("="));

/**
 * Lines of the form `KEY=VALUE`.
 * @param {FormValues} form
 * @param {string} name
 */
export function readPairs(form, name) {
  const pairs = form.lines(name).map((line) => {
    const at = line.indexOf("=");
    if (at < 1) throw new Error(`“${line}” is not of the form KEY=VALUE.`);
    return [line.slice(0, at).trim(), line.slice(at + 1).trim()];
  });
  return /** @type {Record<string, string>} */ (Object.fromEntries(pairs));
}

/**
 * @typedef {object} FormProps
 * @property {string} confirm The label of the submit button.
 * @property {(form: FormValues) => unknown} run
 * @property {View} [children]
 * @property {boolean} [danger]
 * @property {(busy: boolean) => View} [buttons] Further buttons.
 */

export const Form = component((/** @type {FormProps} */ { confirm, run, children, danger, buttons }) => {
  const [{ busy, problem }, setState] = useState({ busy: false, problem: "" });
  const element = useRef(/** @type {HTMLFormElement | null} */ (null));
  const initial = useRef(/** @type {FormValues | undefined} */ (undefined));
  useLayoutEffect(() => {
    if (element.current) initial.current = new FormValues(element.current);
  }, []);
  /** @param {SubmitEvent & { currentTarget: HTMLFormElement }} event */
  async function submit(event) {
    event.preventDefault();
    if (busy) return;
    setState({ busy: true, problem: "" });
    try {
      await run(new FormValues(event.currentTarget, initial.current));
      setState({ busy: false, problem: "" });
    } catch (error) {
      setState({ busy: false, problem: messageOf(error) });
    }
  }
  return html`<form ref=${element} class="stack" onSubmit=${submit}>
    ${children} ${problem && html`<div role="alert">${Banner({ tone: "bad", children: problem })}</div>`}
    <div class="buttons form-buttons">
      ${buttons?.(busy)}
      <button class=${danger ? "danger" : "primary"} aria-busy=${busy}>${confirm}</button>
    </div>
  </form>`;
});
