// @ts-check
// The abuse desk: from a reported address and time to the customer, and the top senders of an hour.

import { Banner, Button, Card, component, Copy, Details, Empty, Form, html, Loaded, may, Name } from "../ui/kit.js";
import { PageHeader, refresh, Select, short, size, Status, Table, TextField, useApi } from "../ui/kit.js";
import { askTask } from "./domain-actions.js";
import { TASKS } from "./domain-tasks.js";
import { useFilters } from "./parts/filters.js";
import { Limit, Row } from "./parts/forms.js";
import { Link, SLOW_MS } from "./parts/pickers.js";

const HOUR_MS = 3_600_000;

/** Reports state an offset, and an offset is never ambiguous at a change of daylight saving time. */
const OFFSETS = [
  ...Array.from({ length: 27 }, (_, index) => index - 12),
  ...[-9.5, -3.5, -2.5, 3.5, 4.5, 5.5, 5.75, 6.5, 8.75, 9.5, 10.5, 12.75, 13.75],
]
  .sort((a, b) => a - b)
  .map((hours) => {
    const value = (hours < 0 ? "-" : "+") + new Date(Math.abs(hours) * HOUR_MS).toISOString().slice(11, 16);
    return { value, label: hours ? `UTC${value}` : "UTC" };
  });
const UTC = "+00:00";

/** @param {string | number | Date} at */
const inUtc = (at) => `${new Date(at).toISOString().slice(0, 19).replace("T", " ")} UTC`;

/** @param {string} start */
const hourOf = (start) => `${inUtc(start).slice(0, 16)} to ${inUtc(Date.parse(start) + HOUR_MS).slice(11, 16)} UTC`;

/**
 * Reports often have a port after the address, or brackets that keep it from becoming a link.
 * @param {string} text
 */
function addressAndPort(text) {
  const plain = text.replace(/[[(]([.:])[\])]/g, "$1");
  return (plain.match(/^\[(.*)\](?::(\d+))?$/) ?? plain.match(/^([\d.]+):(\d+)$/))?.slice(1) ?? [plain];
}

/** @param {import("../ui/kit.js").PageProps} props */
export function AbusePage({ query }) {
  const filters = useFilters(query);
  const [address, port, local] = ["address", "port", "time"].map(filters.get);
  const zone = OFFSETS.find(({ value }) => value === filters.get("zone"))?.value ?? UTC;
  const instant = local ? new Date(local + zone) : undefined;
  const time = instant?.toJSON() ?? undefined;
  /** @param {import("../ui/kit.js").FormValues} form */
  function run(form) {
    const [address, port = form.text("port")] = addressAndPort(form.text("address"));
    filters.set({ address, port, time: form.text("time"), zone: form.text("zone") });
    refresh();
  }
  const children = Row(
    TextField({
      label: "IP address",
      name: "address",
      value: address,
      placeholder: "192.0.2.7",
      ...{ required: false },
    }),
    Limit({
      label: "Source port",
      name: "port",
      value: port,
      min: 1,
      max: 65535,
      placeholder: "Any",
      hint: "For a shared address.",
    }),
    TextField({
      label: "Time",
      name: "time",
      type: "datetime-local",
      step: 1,
      value: local,
      optional: true,
      hint: "If empty, now.",
    }),
    Select({ label: "Time zone", name: "zone", value: zone, options: OFFSETS, hint: "As stated in the report." }),
  );
  // A new form drops a pasted port from the address, where it would override later edits of its own field.
  const key = port ? `${query} ${address} ${port}` : query;
  const form = html`<div key=${key}>${Form({ confirm: "Look up", run, children })}</div>`;
  const header = PageHeader({
    title: "Abuse desk",
    subtitle: "Find the customer who had an address at the reported time.",
  });
  if (instant && !time)
    return [header, Card({ children: form }), Banner({ tone: "bad", children: "The time is not valid." })];
  return [header, Card({ children: form }), address && Sources({ address, port, time }), TopSenders({ time })];
}

/**
 * @param {string | undefined} domain
 * @param {{ exists?: boolean, isolation?: Api.Isolation }} state
 */
function Isolate(domain = "", { exists, isolation }) {
  const task = isolation ? TASKS.endIsolation : TASKS.isolate;
  const name = `${task.label} ${short(domain)}`;
  return exists && may(task.needs) && Button({ label: task.label, name, run: () => askTask(task, domain) });
}

/**
 * The name of a deleted domain may belong to another one now, so it is no link.
 * @param {string | undefined} domain
 * @param {{ exists?: boolean, isolation?: Api.Isolation }} state
 */
const Domain = (domain, { exists, isolation }) =>
  exists
    ? html`<${Name} of=${domain} /> ${isolation && Status("isolated")}`
    : html`${short(domain)} ${Status("deleted")}`;

const Sources = component((/** @type {{ address: string, port: string, time?: string }} */ { address, port, time }) => {
  const when = time ? `at ${inUtc(time)}` : "now";
  /** @param {Api.AbuseSource} source */
  function card(source) {
    const { holder = {}, consumed, hour, tenantDisplayName, tenantExternalId } = source;
    const held = holder.startTime && `${inUtc(holder.startTime)} to ${holder.endTime ? inUtc(holder.endTime) : "now"}`;
    return Card({
      title: `${address} ${when}`,
      actions: Isolate(holder.domain, source),
      children: Details({
        Tenant: holder.tenant ? html`${Link(holder.tenant)}<small class="below">${tenantDisplayName}</small>` : "None",
        "Tenant's billing ID": tenantExternalId && Copy(tenantExternalId),
        Domain: Domain(holder.domain, source),
        "Domain's billing ID": holder.externalId && Copy(holder.externalId),
        Hour: hour && hourOf(hour),
        "Sent in that hour": consumed ? size(consumed.netOutBytes) : "No longer recorded",
        "Received in that hour": consumed && size(consumed.netInBytes),
        Ports: holder.nat && `${holder.nat.firstPort} to ${holder.nat.lastPort}`,
        "Address held": held,
        "Isolated for": source.isolation?.reason,
      }),
    });
  }
  const nobody = {
    icon: /** @type {const} */ ("search"),
    title: `No domain ${time ? "had" : "has"} ${address}${port && ` port ${port}`} ${when}`,
  };
  return html`<div class="stack" aria-live="polite">
    ${Loaded({
      from: useApi("FindAbuseSource", { address, port: Number(port), time }, SLOW_MS),
      children: ({ sources }) =>
        sources?.map(card) ?? Card({ children: Empty({ ...nobody, text: "Check the time zone." }) }),
    })}
  </div>`;
});

const TopSenders = component((/** @type {{ time?: string }} */ { time }) => {
  const top = useApi("ListTopSenders", { time }, SLOW_MS);
  return html`<h2>Top senders ${top.data?.hour && html`<small>${hourOf(top.data.hour)}</small>`}</h2>
    ${Table({
      label: "Top senders",
      from: top,
      rows: (data) => data.senders,
      columns: [
        { title: "Domain", cell: (sender) => Domain(sender.domain, sender) },
        { title: "Tenant", cell: (sender) => Link(sender.tenant) },
        { title: "Billing ID", cell: (sender) => sender.externalId },
        { title: "Sent", numeric: true, cell: (sender) => size(sender.netOutBytes) },
        { title: "Received", numeric: true, cell: (sender) => size(sender.netInBytes) },
        { title: "Actions", actions: true, cell: (sender) => Isolate(sender.domain, sender) },
      ],
      empty: { icon: "chart", title: "No traffic was recorded in this hour" },
    })}`;
});
