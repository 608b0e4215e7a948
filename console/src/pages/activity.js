// Operations, with migrations and their pauses, and events.

import { call, may, useData, useList } from "../api.js";
import { capital, duration, number, short, size, word } from "../format.js";
import { Moves } from "../moves.js";
import { Action, Ago, Badge, Facts, Gauge, html, Loaded, Name, Table } from "../widgets.js";

const stateOf = (operation) => (operation.finishTime ? word(operation.state) : "in progress");
const kindOf = (operation) => capital(word(operation.kind).replace(/ (domain|node|cluster)$/, ""));
const took = ({ createTime, finishTime }) =>
  finishTime && duration((new Date(finishTime) - new Date(createTime)) / 1000);
const pause = ({ migration }) => migration?.pauseUs && duration(migration.pauseUs / 1e6);
const route = ({ migration }) => migration && `${short(migration.fromNode)} → ${short(migration.toNode)}`;

export const ActivityPage = () =>
  html`<h1>Activity</h1>
    <${Operations} count=${200} />`;

export const EventsPage = () =>
  html`<h1>Events</h1>
    <${Events} count=${200} />`;

export function Operations({ target = "", count }) {
  const columns = {
    Operation: (operation) => html`<a href="#/${operation.name}">${kindOf(operation)}</a>`,
    Target: !target && ((operation) => html`<${Name} of=${operation.target} />`),
    State: (operation) => html`<${Badge} state=${stateOf(operation)} />`,
    Details: (operation) => operation.error?.message ?? route(operation) ?? operation.statusMessage,
    Downtime: may("ListEvents") && pause,
    Duration: took,
    Started: (operation) => html`<${Ago} at=${operation.createTime} />`,
  };
  return html`<${Loaded} from=${useList("operations", { target }, count)}>
    ${({ items }) => html`<${Table} rows=${items} columns=${columns} empty="No operations in the last 30 days." />`}
  <//>`;
}

export function Events({ subject = "", count }) {
  const columns = {
    Event: (event) => capital(event.reason.replaceAll("_", " ").toLowerCase()),
    Subject: !subject && ((event) => html`<${Name} of=${event.subject} />`),
    Severity: (event) => html`<${Badge} state=${word(event.severity)} />`,
    Message: (event) => event.message,
    Time: (event) => html`<${Ago} at=${event.time} />`,
  };
  return html`<${Loaded} from=${useData(`events?subject=${subject}&pageSize=${count}`, 5000)}>
    ${({ events }) => html`<${Table} rows=${events?.toReversed()} columns=${columns} empty="No events." />`}
  <//>`;
}

export function OperationPage({ name }) {
  return html`<${Loaded} from=${useData(name, 1000)}
    >${(operation) => html`<${Operation} operation=${operation} />`}<//
  >`;
}

function Operation({ operation }) {
  const { migration, moves, target, error } = operation;
  const percent = number(operation.progressPercent);
  const isDrained = kindOf(operation) === "Drain" && stateOf(operation) === "succeeded";
  const facts = {
    Started: html`<${Ago} at=${operation.createTime} />`,
    Duration: took(operation),
    Route: route(operation),
    Downtime: pause(operation),
    Transferred: migration?.bytesSent && size(migration.bytesSent),
    "Pre-copy rounds": migration?.rounds,
    "Part of": operation.parent && html`<a href="#/${operation.parent}">a drain or balance</a>`,
  };
  const cancel = html`<${Action} run=${() => call("POST", `${operation.name}:cancel`)}>Cancel<//>`;
  return html`<div class="title">
      <h1>${kindOf(operation)} <${Name} of=${target} /> <${Badge} state=${stateOf(operation)} /></h1>
      ${operation.cancellable && may("CancelOperation") && cancel}
    </div>
    ${error && html`<p class="note bad" role="alert">${error.message}</p>`}
    ${isDrained && html`<p class="note good" role="status">${short(target)} was drained. Open the node's page to return it to service.</p>`}
    <div class="card progress">
      <${Gauge}
        label=${capital(operation.statusMessage ?? "progress")}
        used=${percent}
        total=${100}
        text="${percent} %"
      />
      <${Moves} moves=${moves} />
    </div>
    <${Facts} of=${facts} />`;
}
