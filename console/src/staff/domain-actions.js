// @ts-check
// Staff's actions and facts on the page of one domain.

import { Events } from "../pages/activity.js";
import { api, Card, confirmLoss, Details, finished, follow, html, may, Menu, Name, navigate } from "../ui/kit.js";
import { notify, NumberField, openForm, pairLines, saveEdits, Select, short, time } from "../ui/kit.js";
import { changePlan } from "./change-plan.js";
import { startMigration, TASKS } from "./domain-tasks.js";
import { describeAddOns } from "./parts/add-ons.js";
import { labelOf, readChoice, Row } from "./parts/forms.js";
import { isMailRule, mailRule } from "./parts/mail.js";
import { Link, nameOf } from "./parts/pickers.js";
import { Quantity, readSize, SIZES } from "./parts/quantity.js";
import { describeReplica } from "./parts/replica.js";
import { offerLink } from "./sign-on-link.js";

/** @typedef {import("./domain-tasks.js").Task} Task */

/** @type {{ value: Api.FirewallAction, label: string }[]} */
const MAIL = [
  { value: "FIREWALL_ACTION_ACCEPT", label: "Allowed" },
  { value: "FIREWALL_ACTION_DROP", label: "Blocked" },
];
const INHERITED = "As in its plan and network";

/**
 * Asks before it applies a task to one domain.
 * @param {Task} task
 * @param {string} name
 */
export function askTask({ label, text, fields, danger, work }, name) {
  const title = `${label}: ${short(name)}`;
  openForm({
    title,
    confirm: label,
    danger,
    body: html`<p>${text}</p>
      ${fields?.()}`,
    async run(form) {
      await work(name, form);
      notify(`${title}: done.`);
    },
  });
}

/** @param {{ domain: Api.Domain }} props */
export function DomainActions({ domain }) {
  const { name = "", contract = {}, spec } = domain;
  const item = (/** @type {Task} */ task) => may(task.needs) && { label: task.label, run: () => askTask(task, name) };
  const link = () => offerLink(short(name), () => api("CreateConsoleLink", { name }));
  const isSold = !contract.terminateTime;
  return Menu({
    label: "Manage",
    items: [
      may("ChangePlan") && isSold && { label: "Change plan", run: () => changePlan(domain) },
      may("ResizeDomain") && isSold && { label: "Resize", run: () => resize(domain) },
      may("MigrateDomain") && { label: "Migrate", run: () => migrate(name) },
      may("UpdateDomain") && { label: "Allow or block mail", run: () => setMail(domain) },
      may("CreateConsoleLink") && spec?.labels?.tenant && { label: "Sign-on link", run: link },
      item(contract.isolation ? TASKS.endIsolation : TASKS.isolate),
      item(TASKS.suspend),
      contract.suspension && item(TASKS.unsuspend),
      item(isSold ? TASKS.terminate : TASKS.undoTermination),
      may("DeleteDomain") && { label: "Delete", danger: true, run: () => remove(name) },
    ],
  });
}

/** @param {string} name */
function migrate(name) {
  openForm({
    title: `Migrate ${short(name)}`,
    confirm: "Migrate",
    body: [html`<p>${TASKS.migrate.text}</p>`, TASKS.migrate.fields()],
    run: async (form) => navigate((await startMigration(name, form)).name ?? "operations"),
  });
}

/** @param {Api.Domain} domain */
function resize({ name, spec = {}, nextVcpus, nextMemoryBytes, contract }) {
  const sized = { units: SIZES, unit: "GiB" };
  const disk = spec.disks?.[0];
  openForm({
    title: `Resize ${short(name)}`,
    confirm: "Resize",
    wide: true,
    body: [
      html`<p>
        The disk grows immediately and cannot be shrunk. vCPUs and memory are added at once if the guest allows it, and
        otherwise at the next restart. ${contract?.plan && "The domain keeps its plan."}
      </p>`,
      Row(
        NumberField({ label: "vCPUs", name: "vcpus", value: nextVcpus ?? spec.vcpus, min: 1, max: 64 }),
        Quantity({ label: "Memory", name: "memory", value: nextMemoryBytes ?? spec.memoryBytes, ...sized }),
        disk && Quantity({ label: "Disk", name: "disk", value: disk.sizeBytes, ...sized }),
      ),
    ],
    async run(form) {
      const disks = disk && [{ sizeBytes: readSize(form, "disk") }];
      const request = { name, vcpus: form.number("vcpus"), memoryBytes: readSize(form, "memory"), disks };
      const { statusMessage = "resized" } = await finished(await api("ResizeDomain", request));
      notify(`${short(name)}: ${statusMessage}`);
    },
  });
}

/** @param {Api.Domain} domain */
function mailOf({ spec }) {
  const rule = spec?.providerRules?.rules?.find(isMailRule);
  return rule && (rule.action ?? "FIREWALL_ACTION_ACCEPT");
}

/** @param {Api.Domain} domain */
function setMail(domain) {
  const { name } = domain;
  openForm({
    title: `Outgoing mail of ${short(name)}`,
    confirm: "Save",
    body: Select({
      label: "Outgoing mail",
      name: "mail",
      value: mailOf(domain),
      options: [{ value: "", label: INHERITED }, ...MAIL],
      hint: "Applies to new connections to TCP port 25. The customer's own firewall can still block them.",
    }),
    async run(form) {
      const action = readChoice(form, "mail", MAIL);
      /** @param {Api.Domain} domain */
      const withMail = (domain) => ({ ...domain, mail: mailOf(domain) });
      await saveEdits(form, {
        opened: withMail(domain),
        read: (form) => ({ mail: readChoice(form, "mail", MAIL) }),
        load: () => api("GetDomain", { name }).then(withMail),
        store({ whole, etag }) {
          const others = whole.spec?.providerRules?.rules?.filter((rule) => !isMailRule(rule)) ?? [];
          const spec = { providerRules: { rules: action ? [mailRule(action), ...others] : others } };
          return api("UpdateDomain", { domain: { name, spec }, updateMask: "spec.providerRules", etag });
        },
      });
      notify(`Outgoing mail of ${short(name)}: ${(labelOf(MAIL, action) ?? INHERITED).toLowerCase()}.`);
    },
  });
}

/** @param {string} name */
function remove(name) {
  const id = short(name);
  confirmLoss({
    title: `Delete ${id}`,
    loses:
      "The domain is powered off and deleted now, with all data on its disks and its snapshots. Its addresses are released. This cannot be undone.",
    confirm: "Delete domain",
    typed: id,
    async run() {
      follow(await api("DeleteDomain", { name, force: true }), `${id} was deleted.`);
      navigate("servers");
    },
  });
}

/** @param {{ domain: Api.Domain }} props */
export function DomainFacts({ domain }) {
  const { name, node, externalId, contract = {}, spec = {} } = domain;
  const { tenant, ...labels } = spec.labels ?? {};
  const facts = Details({
    Tenant: Link(nameOf("tenants", tenant)),
    "Billing ID": externalId,
    Plan: contract.plan && Link(contract.plan),
    "Plan version": contract.planVersion,
    "Add-ons": describeAddOns(contract.addOns),
    Node: node && html`<${Name} of=${node} />`,
    "Outgoing mail": labelOf(MAIL, mailOf(domain)) ?? INHERITED,
    "Automatic restart": domain.failoverReady ? "In force" : "Not in force",
    Replica: domain.replica && describeReplica(domain.replica),
    "Deletion due": contract.deleteTime && time(contract.deleteTime),
    Labels: pairLines(labels).join(", "),
  });
  return Card({
    title: "Administration",
    text: "Only staff see this.",
    children: html`${facts}<${Events} subject=${name} count=${8} />`,
  });
}
