// @ts-check
// The used share of a resource, in a table's cell.

import { html, number } from "../../ui/kit.js";

/** @typedef {string | number | undefined} Amount */

/**
 * @param {Amount} used
 * @param {Amount} total
 */
export const percentOf = (used, total) => Math.round((100 * number(used)) / (number(total) || Infinity));

/**
 * The bar only repeats the text.
 * @param {Amount} used
 * @param {Amount} total
 */
export function Share(used, total, text = `${percentOf(used, total)} %`) {
  const percent = Math.min(100, percentOf(used, total));
  return html`<div class="gauge share">
    <span>${text}</span>
    <div aria-hidden="true"><div class=${percent >= 90 ? "high" : ""} style=${{ width: `${percent}%` }} /></div>
  </div>`;
}
