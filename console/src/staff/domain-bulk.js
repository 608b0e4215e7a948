// @ts-check
// Applies a task to the selected domains.
// Each domain gets an ordinary API call, and with it its own authorisation, audit entry and result.

import { Button, html, may, Menu, openForm, plural } from "../ui/kit.js";
import { TASKS } from "./domain-tasks.js";
import { BatchProgress, listOf } from "./parts/bulk.js";

/** @typedef {import("./domain-tasks.js").Task} Task */

const BUTTONS_MAX = 3;

/** @returns {Task[]} */
const permitted = () => Object.values(TASKS).filter((task) => may(task.needs));

export const mayActInBulk = () => permitted().length > 0;

/** @param {import("../ui/kit.js").RowSelection} selection */
export function BulkActions(selection) {
  const names = [...selection.keys];
  /** @param {Task} task */
  function ask({ label, text, fields, danger, work, atOnce }) {
    const title = `${label}: ${plural(names.length, "domain")}`;
    openForm({
      title,
      confirm: label,
      danger,
      body: html`<p class="strong">${listOf(names)}</p>
        <p>${text}</p>
        ${fields?.()}`,
      run(form) {
        selection.set(new Set());
        return BatchProgress({ title, names, atOnce, work: (name) => work(name, form) });
      },
    });
  }
  const items = permitted().map((task) => ({ label: task.label, run: () => ask(task) }));
  return [items.slice(0, BUTTONS_MAX).map(Button), Menu({ label: "More", items: items.slice(BUTTONS_MAX) })];
}
