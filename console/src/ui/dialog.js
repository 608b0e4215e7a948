// @ts-check
// Forms in a modal dialog. The shell renders it, so it outlives the menu or the row from which it was opened.

import { isValidElement } from "preact";
import { useLayoutEffect, useRef, useState } from "preact/hooks";
import { notify } from "../widgets.js";
import { TextField } from "./fields.js";
import { Form } from "./form.js";
import { Banner } from "./layout.js";
import { html, useEvent } from "./view.js";
import { messageOf } from "./wording.js";

/** @typedef {import("./view.js").View} View */
/**
 * @typedef {object} DialogForm
 * @property {string} title
 * @property {string} confirm The label of the submit button.
 * @property {(form: import("./form.js").FormValues) => unknown} run If it returns a view, that replaces the form.
 * @property {View} [body]
 * @property {boolean} [danger]
 * @property {boolean} [wide]
 */

/** @param {DialogForm} form */
export function openForm(form) {
  dispatchEvent(new CustomEvent("dialog", { detail: form }));
}

/**
 * Asks before a destructive action. With `typed`, the user must type that text.
 * @param {DialogForm & { loses: View, typed?: string }} form
 */
export function confirmLoss({ loses, typed, body, ...form }) {
  // The label shows several spaces as one, so any white space matches.
  const words = typed
    ?.replace(/[$()*+.?[\\\]^{|}]/g, "\\$&")
    .trim()
    .split(/\s+/);
  const pattern = `\\s*${words?.join("\\s+")}\\s*`;
  const check = typed && TextField({ label: `Type ${typed} to confirm`, name: "confirmation", pattern, title: typed });
  openForm({ ...form, danger: true, body: html`${Banner({ tone: "bad", children: loses })}${body}${check}` });
}

let opened = 0;

export function Dialogs() {
  const [forms, setForms] = useState(/** @type {{ id: number, form: DialogForm }[]} */ ([]));
  useEvent("dialog", (/** @type {CustomEvent<DialogForm>} */ { detail: form }) => {
    const id = ++opened;
    setForms((forms) => [...forms, { id, form }]);
  });
  /** @param {number} id */
  const remove = (id) => setForms((forms) => forms.filter((other) => other.id !== id));
  return forms.map(({ id, form }) => html`<${Dialog} key=${id} form=${form} remove=${() => remove(id)} />`);
}

/** @param {{ form: DialogForm, remove: () => void }} props */
function Dialog({ form: { title, confirm, run, body, danger, wide }, remove }) {
  const dialog = useRef(/** @type {HTMLDialogElement | null} */ (null));
  const isBusy = useRef(false);
  const [result, setResult] = useState(/** @type {View} */ (null));
  const close = () => dialog.current?.close();
  useLayoutEffect(() => {
    // A result may be a secret, so it appears even if the dialog was hidden meanwhile.
    if (!dialog.current?.open) dialog.current?.showModal();
    if (result) dialog.current?.querySelector("button")?.focus();
  }, [result]);
  useEvent("hashchange", () => !isBusy.current && !result && close());

  /** @param {import("./form.js").FormValues} values */
  async function submit(values) {
    isBusy.current = true;
    try {
      const outcome = await run(values);
      if ([outcome].flat().some(isValidElement)) return setResult(/** @type {View} */ (outcome));
    } catch (error) {
      if (dialog.current?.open) throw error;
      notify(messageOf(error), "bad");
    } finally {
      isBusy.current = false;
    }
    close();
    remove();
  }
  /** @param {boolean} busy */
  const buttons = (busy) => html`<button type="button" onClick=${close}>${busy ? "Hide" : "Cancel"}</button>`;
  const done = html`<div class="stack">
    ${result}
    <div class="buttons form-buttons"><button class="primary" onClick=${close}>Done</button></div>
  </div>`;
  const closed = () => !isBusy.current && !dialog.current?.open && remove();
  return html`<dialog ref=${dialog} class=${wide && "wide"} aria-label=${title} onClose=${closed}>
    <h2>${title}</h2>
    ${result ? done : Form({ confirm, danger, buttons, run: submit, children: body })}
  </dialog>`;
}
