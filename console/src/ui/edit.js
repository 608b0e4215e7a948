// @ts-check
// Saves a form without undoing what someone else has changed since it was opened.
//
// The etag of that time cannot decide this: some resources have none, and those of nodes and networks change without
// any user. So the edited fields are compared instead, and the current etag covers the time between reading and writing.

import { useLayoutEffect, useRef, useState } from "preact/hooks";
import { conflicting, editsBetween, withEdit } from "./merge.js";
import { reload } from "./reload.js";
import { component, html } from "./view.js";

/** @typedef {import("./form.js").FormValues} Values */
/**
 * @template T
 * @typedef {object} Update
 * @property {T} whole The current resource with the edits, for a call that replaces it.
 * @property {Partial<T>} changed Its edited fields, for a call with a mask.
 * @property {string} updateMask
 * @property {string} [etag]
 */

/**
 * Applies the user's edits to the current resource, and returns the result of `store`, or nothing if there are none.
 * @template {object} T
 * @template R
 * @param {Values} form
 * @param {object} how
 * @param {T} how.opened The resource from which the form was filled.
 * @param {(form: Values) => Partial<NoInfer<T>>} how.read It also gets the form's initial values.
 * @param {() => Promise<(NoInfer<T> & { etag?: string }) | undefined>} how.load
 * @param {(update: Update<NoInfer<T>>) => Promise<R>} how.store
 * @param {string[]} [how.nested] The messages whose fields the mask names one by one.
 * @param {boolean} [how.always] Calls `store` even without edits, because the call does more than to save.
 */
export async function saveEdits(form, { opened, read, load, store, nested = [], always }) {
  const edits = editsBetween(read(form.initial ?? form), read(form));
  if (!edits.length && !always) return undefined;
  const current = await load();
  if (!current) throw new Error("This was deleted after you opened the form.");
  if (conflicting(edits, opened, current).length) {
    reload();
    throw new Error("Someone else has changed the same setting, so nothing was saved. Open the form again to see it.");
  }
  const whole = /** @type {T} */ (edits.reduce(withEdit, current));
  const fields = Object.entries(whole).filter(([field]) => edits.some(({ path }) => path[0] === field));
  const changed = /** @type {Partial<T>} */ (Object.fromEntries(fields));
  const paths = edits.map(({ path }) => path.slice(0, nested.includes(path[0]) ? 2 : 1).join("."));
  return store({ whole, changed, updateMask: [...new Set(paths)].join(), etag: current.etag });
}

/** @typedef {{ held: object, form: (opened: never, reopen: (saved?: object) => void) => unknown }} OpenedProps */

const Opened = component((/** @type {OpenedProps} */ { held, form }) => {
  const box = useRef(/** @type {HTMLElement | null} */ (null));
  const [{ opened, saves }, setState] = useState({ opened: held, saves: 0 });
  useLayoutEffect(() => {
    if (saves) /** @type {HTMLElement | null} */ (box.current?.querySelector(".form-buttons .primary"))?.focus();
  }, [saves]);
  const reopen = (/** @type {object | undefined} */ saved) => saved && setState({ opened: saved, saves: saves + 1 });
  return html`<div ref=${box}><div key=${saves}>${form(/** @type {never} */ (opened), reopen)}</div></div>`;
});

/**
 * A form on a page, which reloads of the page's data do not change. `reopen` fills it again from a saved resource.
 * @template {object} T
 * @param {T} held
 * @param {(opened: T, reopen: (saved?: T) => void) => import("./view.js").View} form
 */
export const PageForm = (held, form) => Opened({ held, form: /** @type {OpenedProps["form"]} */ (form) });
