// @ts-check
// The form that creates a plan or its next version.

import { useState } from "preact/hooks";
import { api, Button, Card, Checkbox, component, GIB, html, Loaded, may, navigate, notify } from "../ui/kit.js";
import { NumberField, pairLines, readPairs, Select, TextArea, TextField } from "../ui/kit.js";
import { Editor, IdField, Limit, More, readChoice, readLimit, readName, Row } from "./parts/forms.js";
import { ProviderRulesFields, readProviderRules } from "./parts/mail.js";
import { NetworkSelect, TargetSelect, titleOf, useLocations, useNetworks, isPublic } from "./parts/pickers.js";
import { BANDWIDTH, PERIODS, Quantity, readPeriod, readQuantity, readSize } from "./parts/quantity.js";
import { SIZES, THROUGHPUT, TRAFFIC } from "./parts/quantity.js";
import { readReplica, ReplicaFields } from "./parts/replica.js";
import { PRICE_RULES, PriceFields, readPrice } from "./prices.js";

/** @typedef {import("../ui/kit.js").FormValues} FormValues */

const THRESHOLDS_MAX = 8;
const UNLIMITED = { placeholder: "Unlimited" };

/** @type {Api.Plan} */
const STARTER = { vcpus: 1, memoryBytes: String(GIB), diskBytes: String(20 * GIB), incomingIsFree: true };

/** @type {{ value: Api.TrafficAction, label: string }[]} */
const TRAFFIC_ACTIONS = [
  { value: "TRAFFIC_ACTION_UNSPECIFIED", label: "Only send an event" },
  { value: "TRAFFIC_ACTION_SLOW", label: "Throttle" },
  { value: "TRAFFIC_ACTION_SUSPEND", label: "Suspend the domain" },
];

/** @type {{ value: Api.FailoverMode, label: string }[]} */
const FAILOVER_MODES = [
  { value: "FAILOVER_MODE_UNSPECIFIED", label: "Wait for the node" },
  { value: "FAILOVER_MODE_RESTART", label: "Restart elsewhere (Ceph only)" },
  { value: "FAILOVER_MODE_REBUILD", label: "Restart or rebuild from backup" },
];

export const PlanForm = component((/** @type {{ initial?: Api.Plan, isNew: boolean, next: string }} */ props) => {
  const { initial = STARTER, isNew, next } = props;
  // The etag must be that of the values in the form, not that of a later reload.
  const [held] = useState(isNew ? { ...initial, displayName: undefined, externalId: undefined } : initial);
  /** @param {FormValues} form */
  async function run(form) {
    const plan = readPlan(form, held);
    if (isNew) {
      await api("CreatePlan", { plan: { ...plan, name: readName(form, "plans") } });
    } else {
      await api("UpdatePlan", { plan, etag: held.etag, clearLocations: !plan.locations?.length && !!held.locations });
      if (held.externalId && !plan.externalId) await api("SetExternalId", { name: held.name });
    }
    notify(isNew ? "The plan was created." : "The plan was saved as a new version.");
    navigate(next);
  }
  const rulesText = "Evaluated before the customer's firewall, which cannot override them.";
  return Editor({
    allowed: may(isNew ? "CreatePlan" : "UpdatePlan"),
    confirm: isNew ? "Create plan" : "Save plan",
    run,
    children: [
      Product(held, isNew),
      Ordering(held),
      Resources(held),
      Networking({ plan: held, isNew }),
      Traffic(held),
      Card({ title: "Provider rules", text: rulesText, children: ProviderRulesFields(held.providerRules) }),
      Protection({ plan: held }),
    ],
  });
});

/**
 * @param {Api.Plan} plan
 * @param {boolean} isNew
 */
const Product = (plan, isNew) =>
  Card({
    title: "Product",
    children: [
      Row(
        isNew && IdField("small"),
        TextField({ label: "Display name", name: "displayName", value: plan.displayName, optional: true }),
        TextField({ label: "Billing ID", name: "externalId", value: plan.externalId, optional: true }),
      ),
      Locations({ held: plan.locations ?? [] }),
      More(
        "Metadata",
        TextArea({
          label: "Metadata for the billing system",
          name: "metadata",
          value: pairLines(plan.metadata).join("\n"),
          optional: true,
          hint: "One KEY=VALUE per line, such as group=budget.",
        }),
      ),
    ],
  });

/** @param {Api.Plan} plan */
const Ordering = ({ price, backupPrice, orderable }) =>
  Card({
    title: "Price and ordering",
    text: PRICE_RULES,
    children: [
      PriceFields({ label: "Price", name: "price", price, hint: "In the currency of the Prices page." }),
      PriceFields({
        label: "Optional backups",
        name: "backupPrice",
        price: backupPrice,
        hint: "With a price, the backup schedule runs only for domains whose tenant switches it on.",
      }),
      Checkbox({
        label: "Tenants can order this plan",
        name: "orderable",
        checked: orderable,
        hint: "Only those for whom ordering is enabled. Without a price, the plan is free.",
      }),
    ],
  });

const Locations = component((/** @type {{ held: string[] }} */ { held }) => {
  const locations = useLocations();
  const [chosen, setChosen] = useState(held);
  const titled = (/** @type {string} */ name) =>
    titleOf(locations.data?.find((each) => each.name === name) ?? { name });
  /** @param {Api.Location} location */
  function choice({ name = "" }) {
    const onChange = (/** @type {boolean} */ isOn) =>
      setChosen((all) => (isOn ? [...all, name] : all.filter((other) => other !== name)));
    return Checkbox({ label: titled(name), name: "", checked: held.includes(name), onChange });
  }
  const first = Select({
    label: "Default location",
    name: "defaultLocation",
    options: chosen.map((name) => ({ value: name, label: titled(name) })),
  });
  const choices = (/** @type {Api.Location[]} */ all) =>
    all.length > 0 &&
    html`<fieldset class="stack tight">
      <legend>Locations</legend>
      <div class="options">${all.map(choice)}</div>
      <small>If none is selected, the plan is sold in all locations.</small>
    </fieldset>`;
  return html`<input type="hidden" name="locations" value=${chosen.join("\n")} />
    ${Loaded({ from: locations, children: choices })} ${chosen.length > 1 && Row(first)}`;
});

/** @param {Api.Plan} plan */
function Resources({ diskLimits: limits = {}, ...plan }) {
  const sized = { units: SIZES, unit: "GiB" };
  const tenth = { placeholder: "A tenth of the limit" };
  return Card({
    title: "Resources",
    children: [
      Row(
        NumberField({ label: "vCPUs", name: "vcpus", value: plan.vcpus, min: 1, max: 64 }),
        Quantity({ label: "Memory", name: "memory", value: plan.memoryBytes, ...sized }),
        Quantity({ label: "Disk", name: "disk", value: plan.diskBytes, ...sized }),
      ),
      Row(
        Limit({
          label: "CPU baseline (%)",
          name: "cpuBaseline",
          value: plan.cpuCredits?.baselinePercent,
          min: 5,
          max: 6400,
          hint: "The rate at which a server earns CPU credits. 100 is one host CPU.",
          ...UNLIMITED,
        }),
        Limit({
          label: "CPU budget (seconds)",
          name: "cpuBudget",
          value: plan.cpuCredits?.budgetSeconds,
          min: 1,
          max: 2_592_000,
          hint: "The CPU time that it can save for bursts. Required with a baseline.",
          ...UNLIMITED,
        }),
      ),
      Row(
        Limit({
          label: "CPU cap (%)",
          name: "cpuCap",
          value: plan.cpuCapPercent || undefined,
          min: 5,
          max: 6400,
          hint: "For all vCPUs together. 100 is one host CPU.",
          ...UNLIMITED,
        }),
        Limit({ label: "Disk IOPS", name: "iops", value: limits.requestsPerSecond, ...UNLIMITED }),
        Quantity({
          label: "Disk throughput",
          name: "throughput",
          value: limits.bytesPerSecond,
          units: THROUGHPUT,
          unit: "MiB/s",
          ...UNLIMITED,
        }),
      ),
      Checkbox({
        label: "Customers may change the guest system, firmware and TPM",
        name: "allowsSystemChange",
        checked: plan.allowsSystemChange,
        hint: "For example to install Windows from an ISO.",
      }),
      Checkbox({
        label: "May also run on paravirtual nodes (experimental)",
        name: "paravirtual",
        checked: plan.paravirtual,
        hint: "They have no hardware virtualization, and isolate guests less well.",
      }),
      More(
        "Storage pool and bursts",
        Row(
          TextField({ label: "Pool", name: "pool", value: plan.pool, optional: true, placeholder: "The node's first" }),
          Limit({ label: "Burst requests", name: "iopsBurst", value: limits.requestsBurst, ...tenth }),
          Quantity({
            label: "Burst size",
            name: "burst",
            value: limits.bytesBurst,
            units: SIZES,
            unit: "MiB",
            ...tenth,
          }),
        ),
      ),
    ],
  });
}

const Networking = component((/** @type {{ plan: Api.Plan, isNew: boolean }} */ { plan, isNew }) => {
  const usual = useNetworks().data?.find(isPublic)?.name;
  return Card({
    title: "Networking",
    children: [
      Row(
        NetworkSelect({
          label: "Network",
          name: "network",
          value: plan.network ?? (isNew && !plan.name ? usual : undefined),
          empty: "From the location or the order",
          hint: "A location's own network takes precedence.",
        }),
        Limit({
          label: "IPv6 prefix length",
          name: "prefix",
          value: plan.ipv6PrefixLength || undefined,
          min: 48,
          max: 128,
          placeholder: "As in the network",
          hint: "Such as 64. Needs a routed network.",
        }),
      ),
      Row(
        Bandwidth("Bandwidth", "bandwidth", plan.bitsPerSecond, "Unlimited"),
        Limit({
          label: "Packets per second",
          name: "packets",
          value: Number(plan.packetsPerSecond) || undefined,
          min: 10,
          ...UNLIMITED,
        }),
      ),
    ],
  });
});

/**
 * @param {string} label
 * @param {string} name
 * @param {string} [value]
 * @param {string} [placeholder]
 */
const Bandwidth = (label, name, value, placeholder) =>
  Quantity({ label, name, value, placeholder, units: BANDWIDTH, unit: "Mbit/s" });

/** @param {Api.Plan} plan */
const Traffic = (plan) =>
  Card({
    title: "Traffic",
    children: [
      Row(
        Quantity({
          label: "Monthly allowance",
          name: "traffic",
          value: plan.trafficBytes,
          units: TRAFFIC,
          unit: "TiB",
          ...UNLIMITED,
        }),
        Select({
          label: "Reset day",
          name: "reset",
          value: plan.trafficResetsOnOrderDay ? "order" : "",
          options: [
            { value: "", label: "The first of the month" },
            { value: "order", label: "The day of the order" },
          ],
        }),
      ),
      Checkbox({ label: "Count only outgoing traffic", name: "incomingIsFree", checked: plan.incomingIsFree }),
      Thresholds({ held: plan.thresholds ?? [] }),
    ],
  });

const Thresholds = component((/** @type {{ held: Api.TrafficThreshold[] }} */ { held }) => {
  const [rows, setRows] = useState(held.map((threshold, id) => ({ id, ...threshold })));
  const add = () => setRows([...rows, { id: Math.max(0, ...rows.map((row) => row.id)) + 1, percent: 100 }]);
  const editors = rows.map(({ id, percent, action, bitsPerSecond }, at) => {
    /** @param {string} chosen */
    function onChange(chosen) {
      const action = TRAFFIC_ACTIONS.find(({ value }) => value === chosen)?.value;
      setRows(rows.with(at, { ...rows[at], action }));
    }
    const remove = () => setRows(rows.toSpliced(at, 1));
    return html`<fieldset key=${id} class="repeated" aria-label="Threshold ${at + 1}">
      <input type="hidden" name="threshold" value=${id} />
      ${NumberField({ label: "At % of the allowance", name: `percent${id}`, value: percent, min: 1, max: 10_000 })}
      ${Select({ label: "Action", name: `action${id}`, value: action, options: TRAFFIC_ACTIONS, onChange })}
      ${action === "TRAFFIC_ACTION_SLOW" && Bandwidth("Reduced bandwidth", `slow${id}`, bitsPerSecond)}
      ${Button({ label: "Remove", name: `Remove threshold ${at + 1}`, tone: "quiet", run: remove })}
    </fieldset>`;
  });
  return html`${editors}
    <div class="buttons">
      ${Button({ label: "Add threshold", icon: "plus", disabled: rows.length >= THRESHOLDS_MAX, run: add })}
      <small>Without a threshold, nothing happens when the allowance is used up.</small>
    </div>`;
});

const Protection = component((/** @type {{ plan: Api.Plan }} */ { plan }) => {
  const { backup = {}, failover = {} } = plan;
  const [target, onChange] = useState(backup.target);
  return Card({
    title: "Backups and automatic restart",
    children: [
      Row(
        TargetSelect({ label: "Backup target", name: "target", value: backup.target, empty: "No backups", onChange }),
        Limit({ label: "Snapshots per domain", name: "snapshots", value: plan.snapshots, ...UNLIMITED }),
        Limit({ label: "Customer backups per month", name: "backups", value: plan.backups, ...UNLIMITED }),
      ),
      target && Schedule(backup.target ? backup : { interval: "86400s", keepDaily: 7 }),
      ReplicaFields(plan.replica ?? {}),
      Row(
        Select({
          label: "If the node is lost",
          name: "failover",
          value: failover.mode,
          options: FAILOVER_MODES,
          hint: "A rebuild loses the writes since the replica or the newest backup.",
        }),
        Limit({
          label: "Restart priority",
          name: "priority",
          value: failover.priority,
          max: 1000,
          placeholder: "0",
          hint: "Domains with a higher priority restart first.",
        }),
      ),
    ],
  });
});

/** @param {Api.BackupPolicy} backup */
function Schedule(backup) {
  /**
   * @param {string} label
   * @param {"keepLast" | "keepDaily" | "keepWeekly" | "keepMonthly" | "keepManual"} name
   */
  const keep = (label, name, placeholder = "0") => Limit({ label, name, value: backup[name], max: 100, placeholder });
  const period = { units: PERIODS, unit: "days", placeholder: "No schedule" };
  const window = { value: backup.window, optional: true, placeholder: "01:00-06:00" };
  return [
    Row(
      Quantity({ label: "Back up every", name: "interval", value: backup.interval, ...period }),
      TextField({ label: "Start window in UTC", name: "window", ...window }),
      keep("Keep customer backups", "keepManual", "3"),
    ),
    Row(
      keep("Keep newest", "keepLast"),
      keep("Keep daily", "keepDaily"),
      keep("Keep weekly", "keepWeekly"),
      keep("Keep monthly", "keepMonthly"),
    ),
  ];
}

/**
 * UpdatePlan keeps some fields if they are absent, so their removal is sent as `none`. A field that was never set stays
 * absent, because setting it can raise the cluster version.
 * @template T
 * @param {T} value
 * @param {unknown} held
 * @param {T} none
 */
function setting(value, held, none) {
  const isSet = (/** @type {unknown} */ field) => Boolean(field) && String(field) !== "";
  if (value instanceof Object ? Object.values(value).some(isSet) : value) return value;
  return held === undefined ? undefined : none;
}

/**
 * Fields that the form does not have keep their values.
 * @param {FormValues} form
 * @param {Api.Plan} held
 * @returns {Api.Plan}
 */
function readPlan(form, held) {
  const first = form.text("defaultLocation");
  const mode = readChoice(form, "failover", FAILOVER_MODES.slice(1));
  const diskLimits = {
    ...held.diskLimits,
    requestsPerSecond: readLimit(form, "iops")?.toString(),
    requestsBurst: readLimit(form, "iopsBurst")?.toString(),
    bytesPerSecond: readQuantity(form, "throughput"),
    bytesBurst: readQuantity(form, "burst"),
  };
  const credits = { baselinePercent: form.number("cpuBaseline"), budgetSeconds: form.number("cpuBudget") };
  return {
    ...held,
    displayName: form.text("displayName"),
    externalId: form.text("externalId"),
    metadata: readPairs(form, "metadata"),
    locations: form.lines("locations").toSorted((a, b) => Number(b === first) - Number(a === first)),
    orderable: setting(form.checked("orderable"), held.orderable, false),
    price: setting(readPrice(form, "price"), held.price, {}),
    backupPrice: setting(readPrice(form, "backupPrice"), held.backupPrice, {}),
    vcpus: form.number("vcpus"),
    memoryBytes: readSize(form, "memory"),
    diskBytes: readSize(form, "disk"),
    pool: form.text("pool"),
    cpuCapPercent: setting(form.number("cpuCap"), held.cpuCapPercent, 0),
    cpuCredits: setting(/** @type {Api.CpuCredits} */ (credits), held.cpuCredits, {}),
    diskLimits: setting(/** @type {Api.DiskLimits} */ (diskLimits), held.diskLimits, {}),
    network: form.text("network"),
    ipv6PrefixLength: setting(form.number("prefix"), held.ipv6PrefixLength, 0),
    bitsPerSecond: readQuantity(form, "bandwidth"),
    packetsPerSecond: setting(readLimit(form, "packets")?.toString(), held.packetsPerSecond, "0"),
    trafficBytes: readQuantity(form, "traffic"),
    trafficResetsOnOrderDay: setting(form.text("reset") === "order", held.trafficResetsOnOrderDay, false),
    allowsSystemChange: setting(form.checked("allowsSystemChange"), held.allowsSystemChange, false),
    paravirtual: setting(form.checked("paravirtual"), held.paravirtual, false),
    countIncoming: !form.checked("incomingIsFree"),
    thresholds: readThresholds(form),
    providerRules: setting(readProviderRules(form), held.providerRules, { rules: [] }),
    snapshots: readLimit(form, "snapshots"),
    backups: readLimit(form, "backups"),
    backup: setting(form.text("target") ? { ...held.backup, ...readBackup(form) } : {}, held.backup, {}),
    replica: setting(readReplica(form), held.replica, {}),
    failover: setting({ ...held.failover, mode, priority: form.number("priority") }, held.failover, {
      mode,
      priority: 0,
    }),
  };
}

/** @param {FormValues} form */
const readThresholds = (form) =>
  form
    .all("threshold")
    .map((id) => ({
      percent: form.number(`percent${id}`),
      action: readChoice(form, `action${id}`, TRAFFIC_ACTIONS),
      bitsPerSecond: readQuantity(form, `slow${id}`),
    }))
    .toSorted((a, b) => a.percent - b.percent);

/** @param {FormValues} form */
const readBackup = (form) => ({
  target: form.text("target"),
  interval: readPeriod(form, "interval"),
  window: form.text("window"),
  keepLast: form.number("keepLast"),
  keepDaily: form.number("keepDaily"),
  keepWeekly: form.number("keepWeekly"),
  keepMonthly: form.number("keepMonthly"),
  keepManual: readLimit(form, "keepManual"),
});
