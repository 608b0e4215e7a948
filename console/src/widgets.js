// The parts that pages are made of. Preact writes every value as text, so nothing that people typed becomes markup.

import htm from "htm";
import { h } from "preact";
import { useLayoutEffect, useRef, useState } from "preact/hooks";
import { may } from "./api.js";
import { ago, number, short, time } from "./format.js";

export const html = htm.bind(h);

const TONES = {
  good: ["running", "ready", "succeeded"],
  busy: ["pending", "starting", "stopping", "migrating", "draining", "creating", "deleting", "in progress"],
  warn: ["suspended", "cordoned", "drained", "incomplete", "in maintenance", "warning", "rescue"],
  bad: ["failed", "lost", "dead", "terminated", "error"],
};

export function Badge({ state }) {
  const tone = Object.keys(TONES).find((tone) => TONES[tone].includes(state));
  return html`<span class="badge ${tone ?? ""}">${state}</span>`;
}

/** A resource's id, as a link where it has a page that the token may see. */
export function Name({ of = "" }) {
  const hasPage = /^(domains|operations)\//.test(of) || (of.startsWith("nodes/") && may("GetNode"));
  return hasPage ? html`<a href="#/${of}">${short(of)}</a>` : short(of);
}

export const Ago = ({ at }) => html`<time datetime=${at} title=${time(at)}>${ago(at)}</time>`;

export function Gauge({ label, used, total, text }) {
  const percent = Math.min(100, Math.round((100 * number(used)) / (number(total) || Infinity)));
  return html`<div class="gauge">
    <span>${label}</span><span class="muted">${text}</span>
    <div role="meter" aria-label=${label} aria-valuenow=${percent}>
      <div class=${percent >= 90 ? "high" : ""} style=${{ width: `${percent}%` }} />
    </div>
  </div>`;
}

/** What is known of an answer: its error, that it is on its way, or what `children` makes of it. */
export function Loaded({ from: { data, error }, children }) {
  return html`${error && html`<p class="note bad" role="alert">${error.message}</p>`}
  ${data ? children(data) : !error && html`<p class="muted">Loading…</p>`}`;
}

/** `columns` has a function for each heading, or nothing for one that is left out. */
export function Table({ rows = [], columns, empty }) {
  if (!rows.length) return html`<p class="card muted">${empty}</p>`;
  const shown = Object.entries(columns).filter(([, cell]) => cell);
  const line = (row) => shown.map(([heading, cell]) => html`<td data-label=${heading}><span>${cell(row)}</span></td>`);
  return html`<table>
    <thead>
      <tr>
        ${shown.map(([heading]) => html`<th scope="col">${heading}</th>`)}
      </tr>
    </thead>
    <tbody>
      ${rows.map(
        (row) =>
          html`<tr key=${row.name}>
            ${line(row)}
          </tr>`,
      )}
    </tbody>
  </table>`;
}

/** Labels with their values; those without one are left out. */
export function Facts({ of }) {
  const facts = Object.entries(of).filter(([, value]) => value);
  return html`<dl class="card">
    ${facts.map(
      ([label, value]) =>
        html`<div>
          <dt>${label}</dt>
          <dd>${value}</dd>
        </div>`,
    )}
  </dl>`;
}

/** Tells how something has ended, on whatever page is open by then. */
export function notify(text, tone = "good") {
  dispatchEvent(new CustomEvent("notice", { detail: { text, tone } }));
}

/** A button that does something at once. */
export function Action({ run, children, ...attributes }) {
  const [busy, setBusy] = useState(false);
  async function click() {
    if (busy) return;
    setBusy(true);
    await run().catch((error) => notify(error.message, "bad"));
    setBusy(false);
  }
  return html`<button aria-busy=${busy} onClick=${click} ...${attributes}>${children}</button>`;
}

/** A button that opens a form. `run` gets its fields; the form stays open, with the error, when that throws. */
export function Ask({ label, tone, ...form }) {
  const [open, setOpen] = useState(false);
  return html`<button class=${tone} onClick=${() => setOpen(true)}>${label}</button>
    ${open && html`<${Dialog} onClose=${() => setOpen(false)} ...${form} />`}`;
}

function Dialog({ title, confirm, danger, run, onClose, children }) {
  const dialog = useRef();
  const [{ busy, error }, setState] = useState({});
  useLayoutEffect(() => dialog.current.showModal(), []);
  async function submit(event) {
    event.preventDefault();
    if (busy) return;
    setState({ busy: true });
    try {
      await run(Object.fromEntries(new FormData(event.target)));
      dialog.current?.close();
    } catch (error) {
      if (dialog.current?.open) setState({ error });
      else notify(error.message, "bad");
    }
  }
  return html`<dialog ref=${dialog} onClose=${onClose} aria-label=${title}>
    <form onSubmit=${submit}>
      <h2>${title}</h2>
      ${children} ${error && html`<p class="note bad" role="alert">${error.message}</p>`}
      <div class="buttons">
        <button type="button" onClick=${() => dialog.current.close()}>${busy ? "Hide" : "Cancel"}</button>
        <button class=${danger ? "danger" : "primary"} aria-busy=${busy}>${confirm}</button>
      </div>
    </form>
  </dialog>`;
}

export const Field = ({ label, ...input }) => html`<label>${label}<input required ...${input} /></label>`;
