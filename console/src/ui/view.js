// @ts-check
// Templates and components. Preact writes every value as text, so user input never becomes markup.

import { h } from "preact";
import { useLayoutEffect } from "preact/hooks";

export { html } from "../widgets.js";

/** @typedef {import("preact").ComponentChildren} View */

/**
 * Makes a component that is called as a function. Unlike attributes in a template, its properties are type-checked.
 * @template {object} P
 * @param {(props: P) => View} render
 * @returns {(props: P) => View}
 */
export const component = (render) => (props) => h(render, props);

/**
 * Listens to an event of the window.
 * @template {Event} E
 * @param {string} name
 * @param {(event: E) => void} listener
 */
export function useEvent(name, listener) {
  useLayoutEffect(() => {
    addEventListener(name, /** @type {EventListener} */ (listener));
    return () => removeEventListener(name, /** @type {EventListener} */ (listener));
  });
}
