// @ts-check
// A server's operations, which customers know as tasks: those in progress, and the history.

import { useState } from "preact/hooks";
import {
  Ago,
  Banner,
  Button,
  duration,
  follow,
  html,
  isCustomer,
  messageOf,
  Meter,
  operationError,
  Status,
  Table,
  useApi,
  usePaged,
  word,
} from "../ui/kit.js";

const REFRESH_MS = 3000;
/** For this long, a failure is shown to a user who was not there to get its notice. */
const FAILURE_SHOWN_MS = 15 * 60_000;

/**
 * The name of each task, and its text while it is in progress.
 * @type {Partial<Record<Api.OperationKind, [string, string]>>}
 */
const TASKS = {
  OPERATION_KIND_CREATE_DOMAIN: ["Create server", "Creating the server"],
  OPERATION_KIND_START_DOMAIN: ["Start or reboot", "Starting the server"],
  OPERATION_KIND_STOP_DOMAIN: ["Stop", "Stopping the server"],
  OPERATION_KIND_DELETE_DOMAIN: ["Delete server", "Deleting the server"],
  OPERATION_KIND_MIGRATE_DOMAIN: ["Move to other hardware", "Moving the server to other hardware"],
  OPERATION_KIND_RESIZE_DOMAIN: ["Change hardware", "Changing the server's hardware"],
  OPERATION_KIND_REINSTALL_DOMAIN: ["Reinstall", "Reinstalling the server"],
  OPERATION_KIND_RESCUE_DOMAIN: ["Start rescue system", "Starting the rescue system"],
  OPERATION_KIND_END_RESCUE: ["Leave rescue system", "Leaving the rescue system"],
  OPERATION_KIND_SAVE_DOMAIN: ["Hibernate", "Hibernating the server"],
  OPERATION_KIND_CREATE_SNAPSHOT: ["Take snapshot", "Taking a snapshot"],
  OPERATION_KIND_CAPTURE_IMAGE: ["Create image", "Creating an image"],
  OPERATION_KIND_RESTORE_SNAPSHOT: ["Restore snapshot", "Restoring a snapshot"],
  OPERATION_KIND_ATTACH_VOLUME: ["Attach disk or ISO", "Attaching a disk or ISO"],
  OPERATION_KIND_DETACH_VOLUME: ["Eject disk or ISO", "Ejecting a disk or ISO"],
  OPERATION_KIND_CREATE_BACKUP: ["Create backup", "Creating a backup"],
  OPERATION_KIND_RESTORE_BACKUP: ["Restore or mount backup", "Reading the backup"],
  OPERATION_KIND_VERIFY_BACKUP: ["Verify backup", "Verifying a backup"],
  OPERATION_KIND_UPDATE_RESOURCE: ["Change settings", "Changing the settings"],
};

/** The operations whose result the user has received or will receive as a notice. */
const reported = /** @type {Set<string | undefined>} */ (new Set());

/**
 * Reports the end of an operation in a notice.
 * @param {Api.Operation | string | undefined} operation
 * @param {string} success
 */
export function track(operation, success) {
  reported.add(typeof operation === "object" ? operation.name : operation);
  follow(operation, success);
}

/** @param {Api.Operation} operation */
const textsOf = ({ kind }) => (kind && TASKS[kind]) ?? ["Maintenance", "Maintenance in progress"];

/**
 * The API has this state, so it survives a reload.
 * @param {{ domain: Api.Domain }} props
 */
export function Tasks({ domain }) {
  const [, setDismissed] = useState(0);
  const all = useApi("ListOperations", { target: domain.name, pageSize: 5 }, REFRESH_MS).data?.operations ?? [];
  const [latest] = all;
  const isRecent = Date.now() - Date.parse(latest?.finishTime ?? "") < FAILURE_SHOWN_MS;
  // A failed migration leaves the server running where it was.
  const isRelevant = !isCustomer() || latest?.kind !== "OPERATION_KIND_MIGRATE_DOMAIN";
  const error = isRecent && isRelevant && !reported.has(latest.name) && latest.error;
  const dismiss = () => setDismissed(reported.add(latest.name).size);
  const failure =
    error &&
    Banner({
      tone: "bad",
      title: `Failed: ${textsOf(latest)[0]}`,
      children: messageOf(operationError(error)),
      actions: Button({ label: "Dismiss", run: dismiss }),
    });
  return html`${all.filter((operation) => !operation.finishTime).map(Progress)}${failure}`;
}

/** @param {Api.Operation} operation */
function Progress(operation) {
  const { name, progressPercent = 0, statusMessage } = operation;
  const text = html`${statusMessage} ${progressPercent > 0 && `${progressPercent} %`}
  ${!isCustomer() && html` <a href="#/${name}">Details</a>`}`;
  return html`<div key=${name} class="card task">
    ${Meter({ label: `${textsOf(operation)[1]}…`, used: progressPercent, total: 100, text, progress: true })}
  </div>`;
}

/** @param {import("./model.js").TabProps} props */
export function Activity({ domain }) {
  const from = usePaged("ListOperations", { target: domain.name }, 25);
  return Table({
    label: "Activity",
    from,
    rows: (data) => data.operations,
    columns: [
      { title: "Task", cell: TaskCell },
      { title: "Status", cell: ({ finishTime, state }) => Status(finishTime ? word(state) : "in progress") },
      { title: "Started", cell: ({ createTime }) => Ago({ at: createTime }) },
      {
        title: "Duration",
        numeric: true,
        cell: ({ createTime = "", finishTime }) =>
          finishTime && duration(Math.max(1, (Date.parse(finishTime) - Date.parse(createTime)) / 1000)),
      },
    ],
    empty: {
      icon: "activity",
      title: "No activity in the last 30 days",
      text: "Reboots, backups and other tasks appear here.",
    },
    pager: from.pager,
  });
}

/** @param {Api.Operation} operation */
function TaskCell(operation) {
  const [title] = textsOf(operation);
  return html`${isCustomer() ? title : html`<a href="#/${operation.name}">${title}</a>`}
  ${operation.error && html`<small>${messageOf(operationError(operation.error))}</small>`}`;
}
