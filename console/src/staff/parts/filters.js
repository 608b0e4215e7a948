// @ts-check
// The filters, order and page of a list. They are part of the address, so that a view can be bookmarked.

import { useEffect, useState } from "preact/hooks";
import { component, html, Select, TextField } from "../../ui/kit.js";

/** @typedef {import("../../ui/kit.js").View} View */
/** @typedef {ReturnType<typeof useFilters>} Filters */

const TYPING_MS = 250;
const PAGE_SIZE = 50;
const NOT_FILTERS = ["order", "page"];
const COLLATOR = new Intl.Collator("en", { numeric: true });

/** @param {URLSearchParams} query The query with which the page was opened. */
export function useFilters(query) {
  const [held, setHeld] = useState({ query, values: query });
  const values = held.query === query ? held.values : query;
  const address = location.hash.split("?")[0];
  return {
    query,
    isActive: [...values.keys()].some((name) => !NOT_FILTERS.includes(name)),
    /** @param {string} name */
    get: (name) => values.get(name) ?? "",
    /**
     * Every change other than that of the page returns to the first page.
     * @param {Record<string, string>} changes
     */
    set(changes) {
      const [current, search] = location.hash.split("?");
      if (current !== address) return;
      const all = { ...Object.fromEntries(new URLSearchParams(search)), page: "", ...changes };
      const next = new URLSearchParams(Object.entries(all).filter(([, value]) => value));
      history.replaceState(null, "", next.size ? `${address}?${next}` : address);
      setHeld({ query, values: next });
    },
    address,
  };
}

/**
 * The value once it has stopped changing.
 * @template T
 * @param {T} value
 */
export function useSettled(value) {
  const [settled, setSettled] = useState(value);
  useEffect(() => {
    const timer = setTimeout(() => setSettled(value), TYPING_MS);
    return () => clearTimeout(timer);
  }, [value]);
  return settled;
}

/**
 * The fields of a list's filters. The key resets them when another address is opened.
 * @param {Filters} filters
 * @param {View[]} fields
 */
export const FilterBar = (filters, ...fields) =>
  html`<div class="filters" key=${filters.query} role="group" aria-label="Filters">
    ${fields}${filters.isActive && html`<a class="button quiet" href=${filters.address}>Clear filters</a>`}
  </div>`;

/** @typedef {{ filters: Filters, name: string, label: string }} FilterProps */

export const TextFilter = component((/** @type {FilterProps & { placeholder: string }} */ { filters, ...field }) => {
  const [initial] = useState(filters.get(field.name));
  const [text, setText] = useState(initial);
  const settled = useSettled(text.trim());
  useEffect(() => void (settled !== filters.get(field.name) && filters.set({ [field.name]: settled })), [settled]);
  return TextField({ ...field, ...{ required: false }, value: initial, onChange: setText });
});

/** @param {FilterProps & { options: { value: string | undefined, label: string }[] }} props */
export function ChoiceFilter({ filters, name, label, options }) {
  const value = filters.get(name);
  const unlisted = value && !options.some((option) => option.value === value) ? [{ value, label: value }] : [];
  const onChange = (/** @type {string} */ chosen) => filters.set({ [name]: chosen });
  return Select({ label, name, value, onChange, options: [{ value: "", label: "All" }, ...options, ...unlisted] });
}

/**
 * @param {Filters} filters
 * @param {string} usual
 */
export const orderOf = (filters, usual) => ({
  by: filters.get("order") || usual,
  set: (/** @type {string} */ order) => filters.set({ order }),
});

/**
 * Whether one of the texts contains the search text, in any case.
 * @param {string} search
 * @param {(string | undefined)[]} texts
 */
export const matches = (search, ...texts) => texts.some((text) => text?.toLowerCase().includes(search.toLowerCase()));

export const NO_MATCHES = { title: "No matches", text: "Change or clear the filters." };

/**
 * Sorts and pages a list in the browser. Returns those properties of a Table.
 * @template T
 * @param {Filters} filters
 * @param {T[]} items
 * @param {Record<string, (item: T) => string | number | undefined>} keys By a column's `sort`.
 * @param {string} usual The default order.
 */
export function inBrowser(filters, items, keys, usual) {
  const order = orderOf(filters, usual);
  const [column, direction] = order.by.split(" ");
  const key = Object.hasOwn(keys, column) ? keys[column] : () => 0;
  const sorted = items.toSorted((one, other) => {
    const [a, b] = direction ? [key(other), key(one)] : [key(one), key(other)];
    return typeof a === "number" && typeof b === "number" ? a - b : COLLATOR.compare(`${a ?? ""}`, `${b ?? ""}`);
  });
  const last = Math.max(1, Math.ceil(items.length / PAGE_SIZE));
  const page = Math.min(last, Math.max(1, parseInt(filters.get("page")) || 1));
  /** @param {number} to */
  const turn = (to) => (to >= 1 && to <= last ? () => filters.set({ page: String(to) }) : undefined);
  return {
    order,
    rows: () => sorted.slice((page - 1) * PAGE_SIZE, page * PAGE_SIZE),
    pager: { page, previous: turn(page - 1), next: turn(page + 1) },
  };
}
