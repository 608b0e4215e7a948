// @ts-check
// One action on many resources, a few at a time, with a result for each.

import { useEffect, useRef, useState } from "preact/hooks";
import { Button, component, html, me, messageOf, Meter, notify, short, Status } from "../../ui/kit.js";
import { inBatch } from "../../ui/reload.js";

/** @typedef {import("../../ui/kit.js").View} View */

/** A browser opens six HTTP/1.1 connections to a server, and the page needs some of them. */
const AT_ONCE = 4;
const NAMES_SHOWN = 8;

/**
 * Calls `work` for each name, and returns the error messages by name.
 * @param {string[]} names
 * @param {(name: string) => Promise<unknown>} work
 * @param {{ atOnce?: number, signal?: AbortSignal }} [options] After the signal, no further work starts.
 */
export async function forEach(names, work, { atOnce = AT_ONCE, signal } = {}) {
  const queue = [...names];
  const failures = /** @type {Map<string, string>} */ (new Map());
  async function worker() {
    while (!signal?.aborted && me().methods) {
      const name = queue.shift();
      if (!name) return;
      await work(name).catch((error) => failures.set(name, messageOf(error)));
    }
  }
  await inBatch(() => Promise.all(Array.from({ length: atOnce }, worker)));
  return failures;
}

/** @param {string[]} names */
export const listOf = (names) =>
  names.slice(0, NAMES_SHOWN).map(short).join(", ") +
  (names.length > NAMES_SHOWN ? ` and ${names.length - NAMES_SHOWN} more` : "");

/** @typedef {{ state: "queued" | "in progress" | "succeeded" | "failed" | "skipped", problem?: string }} Result */
/** @typedef {{ title: string, names: string[], work: (name: string) => Promise<unknown>, atOnce?: number }} Batch */

/** Starts a batch and shows its progress. The batch continues if this view is closed. */
export const BatchProgress = component((/** @type {Batch} */ { title, names, work, atOnce }) => {
  const [results, setResults] = useState(/** @type {Map<string, Result>} */ (new Map()));
  const [stopper] = useState(() => new AbortController());
  const [isOver, setOver] = useState(false);
  const isShown = useRef(true);
  /** @param {string} name */
  async function track(name) {
    const report = (/** @type {Result} */ result) => setResults((all) => new Map(all).set(name, result));
    report({ state: "in progress" });
    try {
      await work(name);
      report({ state: "succeeded" });
    } catch (error) {
      report({ state: "failed", problem: messageOf(error) });
      throw error;
    }
  }
  useEffect(() => {
    forEach(names, track, { atOnce, signal: stopper.signal }).then((failures) => {
      setOver(true);
      if (isShown.current) return;
      if (failures.size) notify(`${title}: failed for ${listOf([...failures.keys()])}.`, "bad");
      else notify(`${title}: ${stopper.signal.aborted ? "stopped" : "finished"}.`);
    });
    return () => void (isShown.current = false);
  }, []);
  const total = (/** @type {string} */ state) => [...results.values()].filter((each) => each.state === state).length;
  const [succeeded, failed] = [total("succeeded"), total("failed")];
  const text = `${succeeded} of ${names.length} succeeded${failed ? `, ${failed} failed` : ""}`;
  const label = isOver ? "Finished" : "In progress";
  const lines = names.map((name) => {
    const { state, problem } = results.get(name) ?? { state: isOver ? "skipped" : "queued" };
    return html`<li key=${name}>
      <span class="grow">${short(name)}</span>${Status(state)}${problem && html`<small>${problem}</small>`}
    </li>`;
  });
  return html`${Meter({ label, used: succeeded + failed, total: names.length, text, progress: true })}
    <span class="unseen" role="status">${isOver && text}</span>
    <ul class="results" tabindex="0" aria-label="Results">
      ${lines}
    </ul>
    ${
      !isOver &&
      html`<div class="buttons">
        <small class="grow">Keep this tab open until all have finished.</small>
        ${Button({ label: "Skip the rest", run: () => stopper.abort() })}
      </div>`
    }`;
});

/**
 * The selected rows of a table. Another `view` of the list starts without any, so that no hidden row is changed.
 * @param {string} view
 */
export function useSelection(view) {
  const [held, setHeld] = useState({ view, keys: /** @type {Set<string>} */ (new Set()) });
  return {
    keys: held.view === view ? held.keys : new Set(/** @type {string[]} */ ([])),
    set: (/** @type {Set<string>} */ keys) => setHeld({ view, keys }),
  };
}

/**
 * The line above a table: the number of rows, or the actions on the selected ones.
 * @param {string} summary
 * @param {import("../../ui/kit.js").RowSelection} selection
 * @param {View} actions
 */
export function SelectionBar(summary, { keys, set }, actions) {
  const clear = Button({ label: "Clear selection", tone: "quiet", run: () => set(new Set()) });
  return html`<div class="selection ${keys.size ? "active" : ""}">
    <span class="grow" role="status">${keys.size ? `${keys.size} selected` : summary}</span>
    ${keys.size > 0 && html`<div class="buttons">${actions}${clear}</div>`}
  </div>`;
}
