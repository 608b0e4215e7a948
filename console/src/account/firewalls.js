// @ts-check
// The firewalls that several of a customer's servers share.

import { ServerLink } from "../server/model.js";
import { api, Button, Card, component, confirmLoss, describeRule, html, may, Menu, notify } from "../ui/kit.js";
import { canOrder, openForm, PageHeader, readRules, RuleEditor, Table, TextArea, useAllResources } from "../ui/kit.js";
import { displayName, DisplayNameField, listResources, metadataItems, NameCell } from "./resources.js";
import { ResourceChoices, SLOW_MS, useNamed, useResources } from "./resources.js";

const EFFECT = "Other incoming connections are blocked. If there is an outgoing rule, so are other outgoing ones.";

/**
 * A new firewall does not lock its owner out.
 * @type {Api.SharedRule[]}
 */
const FIRST_RULES = [
  { rule: { direction: "FIREWALL_DIRECTION_INCOMING", protocol: "FIREWALL_PROTOCOL_TCP", ports: ["22"] } },
];

export function Firewalls() {
  const server = useNamed("domains");
  /** @param {Api.Resource} firewall */
  const Targets = ({ references, sharedFirewall }) => [
    references?.map(({ name }, at) => [at > 0 && ", ", ServerLink(server(name))]) ?? "None",
    sharedFirewall?.labelSelectors?.map((selector) => html`<small class="wrap">All with ${selector}</small>`),
  ];
  return html`${PageHeader({
    title: "Shared firewalls",
    subtitle: "One set of rules for several servers. It does not filter private networks.",
    actions: Button({ label: "Create firewall", icon: "plus", tone: "primary", run: () => edit({}) }),
  })}
  ${Table({
    label: "Shared firewalls",
    from: useResources("sharedFirewalls"),
    rows: (data) => data.resources,
    columns: [
      { title: "Name", cell: NameCell },
      { title: "Rules", cell: Rules },
      { title: "Servers", cell: Targets },
      { title: "Actions", actions: true, cell: Actions },
    ],
    empty: {
      icon: "shield",
      title: "No shared firewalls yet",
      text: "Create one for all your web servers, for example.",
    },
  })}`;
}

/** The shared firewalls of one server. A caller who cannot list them sees only their ids. */
export const AppliedFirewalls = component((/** @type {{ names: string[], tenant?: string }} */ { names, tenant }) => {
  const request = may("ListResources") ? { collection: "sharedFirewalls", tenant: `tenants/${tenant}` } : null;
  const list = useAllResources(request, SLOW_MS);
  return Card({
    title: "Shared firewalls",
    text: `These filter only public interfaces, after the server's own rules and before “When no rule matches”. ${EFFECT}`,
    actions: canOrder() && html`<a class="button" href="#/firewalls">Edit shared firewalls</a>`,
    children: Table({
      label: "Shared firewalls",
      from: request ? list : { data: /** @type {Api.ListResourcesResponse} */ ({}) },
      rows: ({ resources }) => names.map((name) => resources?.find((each) => each.name === name) ?? { name }),
      columns: [{ title: "Name", cell: NameCell }, Boolean(request) && { title: "Rules", cell: Rules }],
      empty: { title: "None applies" },
    }),
  });
});

/** @param {Api.Resource} firewall */
const Rules = ({ sharedFirewall }) =>
  sharedFirewall &&
  (sharedFirewall.rules?.map(
    ({ rule = {}, description }) => html`<div>${describeRule(rule)}<small class="wrap">${description}</small></div>`,
  ) ??
    "Allows no incoming connections");

/** @param {Api.Resource} firewall */
function Actions(firewall) {
  const title = displayName(firewall);
  const remove = () =>
    confirmLoss({
      title: `Delete ${title}`,
      confirm: "Delete firewall",
      loses: "The firewall and its rules will be lost. This is possible only if it applies to no server.",
      run: () => api("DeleteSharedFirewall", { name: firewall.name }).then(() => notify(`${title} was deleted.`)),
    });
  return Menu({
    name: `Actions for ${title}`,
    items: [
      { label: "Edit rules and servers", run: () => edit(firewall) },
      ...metadataItems(firewall),
      { label: "Delete", danger: true, run: remove },
    ],
  });
}

/**
 * @param {Required<Api.FirewallTargets>} targets
 * @param {Required<Api.FirewallTargets>} others
 */
const without = (targets, others) => ({
  domains: targets.domains.filter((name) => !others.domains.includes(name)),
  labelSelectors: targets.labelSelectors.filter((text) => !others.labelSelectors.includes(text)),
});

/**
 * Opens the form for a firewall. One without a name is created.
 * @param {Api.Resource} firewall
 */
async function edit(firewall) {
  const { name, etag, sharedFirewall: held = { rules: FIRST_RULES } } = firewall;
  const { resources = [] } = await listResources("domains");
  // A server that the form does not offer keeps the firewall.
  const domains = resources.flatMap((server) => held.domains?.find((each) => each.name === server.name)?.name ?? []);
  const before = { domains, labelSelectors: held.labelSelectors ?? [] };
  /** @param {import("../ui/kit.js").FormValues} form */
  async function run(form) {
    /** @type {(Api.FirewallRule & { description?: string })[]} */
    const edited = readRules(form, "rules");
    const rules = edited.map(({ description, ...rule }) => ({ rule, description }));
    const after = { domains: form.all("servers"), labelSelectors: form.lines("selectors") };
    const change = { rules, applyTo: without(after, before) };
    await (name
      ? api("UpdateSharedFirewall", {
          name,
          etag,
          ...change,
          clearRules: !rules.length,
          removeFrom: without(before, after),
        })
      : api("CreateSharedFirewall", { ...change, metadata: { displayName: form.text("displayName") } }));
    notify("The firewall was saved.");
  }
  // The editor keeps the fields that it does not know, so each description stays with its rule.
  const rules = held.rules?.map(({ rule, description }) => ({ ...rule, description }));
  const hint =
    "One per line, such as role=web or role=db,stage!=test. The firewall also applies to every server that matches one.";
  openForm({
    title: name ? `Edit ${displayName(firewall)}` : "Create a shared firewall",
    confirm: name ? "Save firewall" : "Create firewall",
    wide: true,
    run,
    body: [
      !name && DisplayNameField(),
      RuleEditor({ name: "rules", rules, onlyAllows: true }),
      html`<p>${EFFECT}</p>`,
      ResourceChoices({ legend: "Servers", name: "servers", resources, chosen: domains }),
      TextArea({
        label: "Label selectors",
        name: "selectors",
        value: before.labelSelectors.join("\n"),
        rows: 2,
        optional: true,
        hint,
      }),
    ],
  });
}
