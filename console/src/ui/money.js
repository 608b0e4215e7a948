// @ts-check
// Amounts and prices. The API's amounts are exact decimal strings, and are never converted to floating point.

import { TextField } from "./fields.js";

const PLACES = 6;

/** Such as `0.0065 EUR`. There is no currency until the provider has saved a price list. */
export const money = (amount = "0.00", currency = "") => `${amount}\u00a0${currency}`.trim();

/**
 * Such as `0.0065 EUR per hour, at most 4.00 EUR per month`.
 * @param {Api.Price} [price]
 * @param {string} [currency]
 */
export function describePrice({ hourly, monthly } = {}, currency) {
  const parts = [hourly && `${money(hourly, currency)} per hour`, monthly && `${money(monthly, currency)} per month`];
  return parts.filter(Boolean).join(", at most ") || "No charge";
}

/** @param {string} amount */
function millionths(amount) {
  const [whole, fraction = ""] = amount.split(".");
  return BigInt(whole + fraction.padEnd(PLACES, "0"));
}

/** @param {bigint} count The number of units of the last place. */
function decimal(count, places = PLACES) {
  const digits = String(count < 0 ? -count : count).padStart(places + 1, "0");
  return `${count < 0 ? "-" : ""}${digits.slice(0, -places)}.${digits.slice(-places)}`;
}

/** A total, rounded to two places. Unit prices keep all theirs. */
export function roundedMoney(amount = "0", currency = "") {
  const [exact, cent] = [millionths(amount), 10_000n];
  return money(decimal((exact + (exact < 0 ? -cent : cent) / 2n) / cent, 2), currency);
}

/**
 * The price of a size, from that of one GiB.
 * @param {Api.Price} price
 * @param {number} bytes
 */
export function priceOfSize(price, bytes) {
  const gib = 2n ** 30n;
  const [hourly, monthly] = [price.hourly, price.monthly].map(
    (amount) => amount && decimal((millionths(amount) * BigInt(bytes) + gib / 2n) / gib).replace(/0{1,4}$/, ""),
  );
  return { hourly, monthly };
}

/** The whole percent of a limit that an amount takes up. */
export const percentOf = (amount = "0", limit = "0") =>
  millionths(limit) ? Math.max(0, Number((100n * millionths(amount)) / millionths(limit))) : 100;

/**
 * An amount that may be left empty. The placeholder is the meaning of an empty field.
 * @param {import("./fields.js").FieldProps & { placeholder: string }} props
 */
export const AmountField = (props) =>
  TextField({
    pattern: `\\s*\\d*(\\.\\d{0,${PLACES}}0*)?\\s*`,
    title: `An amount such as 4.90, with a point and at most ${PLACES} decimal places`,
    ...props,
    ...{ required: false },
  });
