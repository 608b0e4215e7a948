// @ts-check
// Sizes, rates and periods: a number with a unit of the user's choice.

import { useId } from "preact/hooks";
import { component, GIB, html, MIB, number } from "../../ui/kit.js";

/** @typedef {Record<string, number>} Units The factor of each unit, in ascending order. */
/** @typedef {import("../../ui/kit.js").FormValues} FormValues */

export const SIZES = { MiB: MIB, GiB: GIB, TiB: 1024 * GIB };
export const TRAFFIC = { GB: 1e9, GiB: GIB, TB: 1e12, TiB: 1024 * GIB };
export const BANDWIDTH = { "kbit/s": 1e3, "Mbit/s": 1e6, "Gbit/s": 1e9 };
export const THROUGHPUT = { "MB/s": 1e6, "MiB/s": MIB, "GiB/s": GIB };
export const PERIODS = { minutes: 60, hours: 3600, days: 86400 };

/**
 * The largest unit in which the value is a whole number, or else the smallest one.
 * @param {number} value
 * @param {Units} units
 */
function unitOf(value, units) {
  const all = Object.keys(units);
  return all.findLast((unit) => value % units[unit] === 0) ?? all[0];
}

/**
 * Such as `2 TB`. Empty for zero.
 * @param {string | undefined} value A number, or a duration such as `60s`.
 * @param {Units} units
 */
export function amount(value, units) {
  const total = parseFloat(value ?? "0");
  const unit = unitOf(total, units);
  const count = +(total / units[unit]).toFixed(2);
  return total ? `${count} ${units === PERIODS && count === 1 ? unit.slice(0, -1) : unit}` : "";
}

/** @param {string | number} [value] */
export const count = (value) => number(value).toLocaleString("en");

/**
 * @typedef {object} QuantityProps
 * @property {string} label
 * @property {string} name
 * @property {Units} units
 * @property {string} unit The unit of an empty field.
 * @property {string | number} [value] A number, or a duration such as `60s`.
 * @property {string} [placeholder] The meaning of an empty field. Without it, a value is required.
 * @property {string} [hint]
 */

export const Quantity = component((/** @type {QuantityProps} */ { label, name, units, value, hint, ...empty }) => {
  const id = useId();
  const total = value === undefined ? undefined : parseFloat(String(value));
  const unit = total ? unitOf(total, units) : empty.unit;
  return html`<div class="field">
    <label for=${id}>${label}</label>
    <div class="quantity">
      <input
        id=${id}
        name=${name}
        type="number"
        min="0"
        step="any"
        required=${!empty.placeholder}
        placeholder=${empty.placeholder}
        defaultValue=${total === undefined ? "" : total / units[unit]}
        aria-describedby=${hint ? `${id}-hint` : undefined}
      />
      <select name="${name}Unit" aria-label="Unit of ${label}">
        ${Object.keys(units).map((each) => html`<option value=${units[each]} defaultSelected=${each === unit}>${each}</option>`)}
      </select>
    </div>
    ${hint && html`<small id="${id}-hint">${hint}</small>`}
  </div>`;
});

/**
 * The value of a Quantity as the API's 64-bit number, or nothing if the field is empty.
 * @param {FormValues} form
 * @param {string} name
 */
export function readQuantity(form, name, multiple = 1) {
  if (!form.text(name)) return undefined;
  return String(BigInt(Math.round((form.number(name) * form.number(`${name}Unit`)) / multiple) * multiple));
}

/**
 * Memory and disks have whole MiB.
 * @param {FormValues} form
 * @param {string} name
 */
export const readSize = (form, name) => readQuantity(form, name, MIB);

/**
 * @param {FormValues} form
 * @param {string} name
 */
export const readPeriod = (form, name) => (form.text(name) ? `${readQuantity(form, name)}s` : undefined);
