// @ts-check
// A table with its loading, empty and error states. On a phone, each row becomes a block.

import { Icon } from "./icons.js";
import { Empty, LoadError, Loading } from "./layout.js";
import { html } from "./view.js";

/** @typedef {import("./view.js").View} View */
/**
 * @template T
 * @typedef {object} Column
 * @property {string} title
 * @property {(row: T) => View} cell
 * @property {string} [sort] The value of `order.by` that sorts by this column.
 * @property {boolean} [numeric] Aligns the column to the right.
 * @property {boolean} [actions] Marks the column of buttons, whose title only screen readers present.
 */
/** @typedef {{ by: string, set: (by: string) => void }} Order A column's `sort`, optionally followed by ` desc`. */
/** @typedef {{ keys: Set<string>, set: (keys: Set<string>) => void }} RowSelection */

/**
 * @template D
 * @template {object} T
 * @param {object} props
 * @param {string} props.label
 * @param {import("./api.js").Query<D>} props.from
 * @param {(data: D) => T[] | undefined} props.rows
 * @param {(Column<T> | false | undefined)[]} props.columns
 * @param {import("./layout.js").EmptyProps} props.empty
 * @param {(row: T) => string | undefined} [props.key] By default, the row's `name`.
 * @param {Order} [props.order]
 * @param {RowSelection} [props.selection]
 * @param {import("./api.js").Pager} [props.pager]
 */
export function Table({ label, from: { data, error }, rows, columns, empty, key, order, selection, pager }) {
  const items = (data && rows(data)) || [];
  const keys = items.map((row, index) => key?.(row) ?? String("name" in row ? row.name : index));
  const shown = columns.filter((column) => !!column);
  /**
   * @param {T} row
   * @param {number} index
   */
  const line = (row, index) =>
    html`<tr key=${keys[index]}>
      ${selection && html`<td class="select">${Selector(selection, [keys[index]], keys[index].split("/").at(-1))}</td>`}
      ${shown.map((column) => html`<td class=${classOf(column)} data-label=${column.title}><div>${column.cell(row)}</div></td>`)}
    </tr>`;
  // The header remains while another order is loaded, so that its button keeps the focus.
  const table = html`<div class="scroll">
    <table aria-label=${label}>
      <thead>
        <tr>
          ${selection && html`<th scope="col" class="select">${Selector(selection, keys, "all")}</th>`}
          ${shown.map((column) => Heading(column, order))}
        </tr>
      </thead>
      <tbody>
        ${items.map(line)}
      </tbody>
    </table>
  </div>`;
  const isLoading = !data && !error;
  return html`<div class="table">
    ${error && LoadError(error)} ${(items.length > 0 || isLoading) && table} ${isLoading && Loading()}
    ${data && !items.length && Empty(empty)} ${(pager?.previous || pager?.next) && Pages(pager, label)}
  </div>`;
}

/** @param {{ numeric?: boolean, actions?: boolean }} column */
const classOf = ({ numeric, actions }) => (actions ? "actions" : numeric ? "numeric" : undefined);

/**
 * @param {Omit<Column<never>, "cell">} column
 * @param {Order} [order]
 */
function Heading(column, order) {
  const { title, sort, actions } = column;
  if (!sort || !order) {
    return html`<th scope="col" class=${classOf(column)}><span class=${actions && "unseen"}>${title}</span></th>`;
  }
  const direction = { [sort]: "ascending", [`${sort} desc`]: "descending" }[order.by];
  return html`<th scope="col" class="sortable ${classOf(column) ?? ""}" aria-sort=${direction}>
    <button type="button" onClick=${() => order.set(order.by === sort ? `${sort} desc` : sort)}>
      ${title}${direction && Icon(direction === "ascending" ? "up" : "down")}
    </button>
  </th>`;
}

/**
 * A checkbox that selects some rows.
 * @param {RowSelection} selection
 * @param {string[]} keys
 * @param {string} [name]
 */
function Selector(selection, keys, name) {
  const count = keys.filter((key) => selection.keys.has(key)).length;
  const isAll = count > 0 && count === keys.length;
  const others = [...selection.keys].filter((key) => !keys.includes(key));
  return html`<input
    type="checkbox"
    aria-label="Select ${name}"
    checked=${isAll}
    indeterminate=${count > 0 && !isAll}
    onChange=${() => selection.set(new Set(isAll ? others : [...others, ...keys]))}
  />`;
}

/**
 * @param {import("./api.js").Pager} pager
 * @param {string} label
 */
const Pages = ({ page, previous, next }, label) =>
  html`<nav class="pager" aria-label="Pages of ${label}">
    <span class="muted grow">Page ${page}</span>
    <button type="button" aria-disabled=${!previous} onClick=${previous}>Previous</button>
    <button type="button" aria-disabled=${!next} onClick=${next}>Next</button>
  </nav>`;
