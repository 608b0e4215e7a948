// Operations, with migrations and their pauses, and events.

import { capital, duration, number, short, size, word } from "../format.js";
import { Moves, traffic } from "../moves.js";
import { Ago, api, Banner, Button, Card, Details, html, Loaded, may, Meter, Name, PageHeader } from "../ui/kit.js";
import { Status, Table, useApi, usePaged } from "../ui/kit.js";

const LIST_MS = 10_000;

const stateOf = (operation) => (operation.finishTime ? word(operation.state) : "in progress");
const kindOf = (operation) => capital(word(operation.kind).replace(/ (domain|node|cluster)$/, ""));
const took = ({ createTime, finishTime }) =>
  finishTime && duration((new Date(finishTime) - new Date(createTime)) / 1000);
const pause = ({ migration }) => migration?.pauseUs && duration(migration.pauseUs / 1e6);
const route = ({ migration }) => migration && `${short(migration.fromNode)} → ${short(migration.toNode)}`;

const titled = (columns) => Object.entries(columns).map(([title, cell]) => cell && { title, cell });

export const ActivityPage = () =>
  html`${PageHeader({ title: "Activity", subtitle: "The operations of the last 30 days." })}
    <${Operations} count=${50} paged />`;

export const EventsPage = () =>
  html`${PageHeader({ title: "Events", subtitle: "The latest 200 events." })} <${Events} count=${200} />`;

export function Operations({ target = "", count, paged }) {
  const columns = {
    Operation: (operation) => html`<a href="#/${operation.name}">${kindOf(operation)}</a>`,
    Target: !target && ((operation) => html`<${Name} of=${operation.target} />`),
    State: (operation) => Status(stateOf(operation)),
    Details: (operation) =>
      operation.error?.message ?? route(operation) ?? operation.statusMessage?.replace(/^done$/, ""),
    Downtime: may("ListEvents") && pause,
    Duration: took,
    Started: (operation) => html`<${Ago} at=${operation.createTime} />`,
  };
  const list = usePaged("ListOperations", { target }, count, LIST_MS);
  return Table({
    label: "Operations",
    from: list,
    pager: paged && list.pager,
    rows: (data) => data.operations,
    columns: titled(columns),
    empty: { icon: "activity", title: "No operations in the last 30 days" },
  });
}

export function Events({ subject = "", count }) {
  const columns = {
    Event: (event) => capital(event.reason.replaceAll("_", " ").toLowerCase()),
    Subject: !subject && ((event) => html`<${Name} of=${event.subject} />`),
    Severity: (event) => Status(word(event.severity)),
    Message: (event) => event.message?.replace(/\b([0-9a-f]{12})[0-9a-f]{52}\b/g, "$1…"),
    Time: (event) => html`<${Ago} at=${event.time} />`,
  };
  return Table({
    label: "Events",
    from: useApi("ListEvents", { subject, pageSize: count }, LIST_MS),
    rows: (data) => data.events?.toReversed(),
    columns: titled(columns),
    empty: { icon: "bell", title: "No events" },
  });
}

export function OperationPage({ id }) {
  const held = useApi("GetOperation", { name: `operations/${id}` }, 1000);
  return html`${!held.data && PageHeader({ title: "Operation" })}
    <${Loaded} from=${held}>${(operation) => html`<${Operation} operation=${operation} />`}<//>`;
}

function Operation({ operation }) {
  const { migration, moves, target, error } = operation;
  const percent = number(operation.progressPercent);
  const isDrained = kindOf(operation) === "Drain" && stateOf(operation) === "succeeded";
  const facts = {
    Started: html`<${Ago} at=${operation.createTime} />`,
    Duration: took(operation),
    Route: route(operation),
    "Time left": operation.timeLeft && `About ${duration(Math.max(1, parseFloat(operation.timeLeft)))}`,
    Downtime: pause(operation),
    Throttled: migration?.throttledUs && duration(migration.throttledUs / 1e6),
    Transferred: traffic(
      migration
        ? [
            {
              copiedBytes: migration.bytesSent,
              savedBytes: number(migration.diskReusedBytes) + number(migration.compressionSavedBytes),
            },
          ]
        : moves?.filter((move) => move.state === "MOVE_STATE_MOVED"),
    ),
    "Pre-copy rounds": migration?.rounds,
    "Part of": operation.parent && html`<a href="#/${operation.parent}">a drain, balance or plan change</a>`,
  };
  const cancel = Button({ label: "Cancel", run: () => api("CancelOperation", { name: operation.name }) });
  const copies = operation.kind === "OPERATION_KIND_PREPARE_MAINTENANCE";
  const cancelAll =
    !copies &&
    operation.moves?.some((move) => move.state === "MOVE_STATE_MOVING") &&
    Button({
      label: "Cancel with its migrations",
      run: () => api("CancelOperation", { name: operation.name, cancelMigrations: true }),
    });
  const drained = html`${short(target)} was drained. Open <a href="#/${target}">its page</a> to return it to service.`;
  const label = capital(operation.statusMessage ?? "progress");
  return html`${PageHeader({
      title: `${kindOf(operation)} ${short(target)}`,
      badges: Status(stateOf(operation)),
      actions: operation.cancellable && may("CancelOperation") && [cancel, cancelAll],
      back: { href: "#/operations", label: "Activity" },
    })}
    ${error && html`<div role="alert">${Banner({ tone: "bad", children: error.message })}</div>`}
    ${isDrained && html`<div role="status">${Banner({ tone: "good", children: drained })}</div>`}
    <div class="card">
      ${Meter({ label, used: percent, total: 100, text: `${percent} %`, progress: true })}
      <${Moves} moves=${moves} copies=${copies} />
    </div>
    ${Card({ children: Details({ Target: html`<${Name} of=${target} />`, ...facts }) })}`;
}
