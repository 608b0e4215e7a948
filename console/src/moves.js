// A drain or a balance as a picture: each domain on its way from its host to the next one.

import { duration, number, plural, short, size, word } from "./format.js";
import { html, Name } from "./widgets.js";

/** `moves` are the lines of a plan, or of an operation that carries one out. */
export function Moves({ moves = [], copies = false }) {
  const destination = ([to, lanes]) =>
    html`<div class="route" key=${to}>
      <div>${lanes.map((move) => html`<${Lane} key=${move.domain} move=${move} copies=${copies} />`)}</div>
      <div class="host ${to ? "" : "none"}">
        <strong>${to ? html`<${Name} of=${to} />` : "No destination"}</strong>
        ${to && html`<span class="muted">+ ${size(lanes.reduce((sum, move) => sum + number(move.memoryBytes), 0))}</span>`}
      </div>
    </div>`;
  const isLeft = (move) => !["moved", "skipped"].includes(word(move.state));
  return [...Map.groupBy(moves, (move) => move.fromNode)].map(
    ([from, all]) =>
      html`<div class="moves">
        <div class="host">
          <strong><${Name} of=${from} /></strong>
          <span class="muted">${plural(all.filter(isLeft).length, "domain")} remaining</span>
        </div>
        <div class="routes">${[...Map.groupBy(all, (move) => move.toNode ?? "")].map(destination)}</div>
      </div>`,
  );
}

/** The bytes that these moves send, and what bases and compression save. */
export function traffic(moves = []) {
  const sum = (key) => moves.reduce((total, move) => total + number(move[key]), 0);
  const saving = sum("savedBytes") > 0 ? ` (${size(sum("savedBytes"))} saved)` : "";
  return sum("copiedBytes") + sum("savedBytes") > 0 ? `${size(sum("copiedBytes"))}${saving}` : "";
}

function Lane({ move, copies }) {
  const state = word(move.state);
  const percent = state === "moved" ? 100 : number(move.progressPercent);
  const texts = {
    planned: `${size(move.memoryBytes)}, queued`,
    moving: `migrating, ${percent} %`,
    moved: move.pauseUs ? `migrated, downtime ${duration(move.pauseUs / 1e6)}` : "migrated",
    skipped: "no longer on this node",
    ...(copies && {
      planned: `${size(move.copiedBytes)}, queued`,
      moving: `copying, ${percent} %`,
      moved: "copied",
      skipped: move.reason,
    }),
  };
  return html`<div class="lane ${state}" style=${{ "--done": `${percent}%` }}>
    <div role="progressbar" aria-label=${short(move.domain)} aria-valuenow=${percent}>
      <span>${short(move.domain)}</span>
    </div>
    <small>${texts[state] ?? `not ${copies ? "copied" : "migrated"}: ${move.error ?? move.reason}`}</small>
  </div>`;
}
