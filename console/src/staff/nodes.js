// @ts-check
// The list of nodes, and the page of one. All nodes arrive in one response, and the browser filters them.

import { Events } from "../pages/activity.js";
import { NodeLoad, stateOf } from "../pages/nodes.js";
import { api, Banner, Button, capital, Card, Details, html, Loaded, may, Menu, Name, number } from "../ui/kit.js";
import { openForm, PageHeader, pairLines, plural, short, size, Status, Table, Tabs, useApi } from "../ui/kit.js";
import { Findings } from "./doctor.js";
import { DomainList } from "./domains.js";
import { actionsOf, addNode, setLocation } from "./node-actions.js";
import { BatchProgress, listOf, SelectionBar, useSelection } from "./parts/bulk.js";
import { ContentionCell, contentionFacts } from "./parts/contention.js";
import { ChoiceFilter, FilterBar, inBrowser, matches, NO_MATCHES, TextFilter, useFilters } from "./parts/filters.js";
import { LocationSelect, useNodes } from "./parts/pickers.js";
import { percentOf, Share } from "./parts/share.js";

/** @typedef {import("../ui/kit.js").PageProps} PageProps */

const STATES = ["ready", "impaired", "cordoned", "draining", "drained", "incomplete", "in maintenance", "lost", "dead"];

/** @type {Record<string, (node: Api.Node) => string | number | undefined>} */
const KEYS = {
  name: (node) => node.name,
  state: stateOf,
  location: (node) => node.labels?.location,
  domains: (node) => node.domainCount ?? 0,
  load: ({ usage }) => percentOf(usage?.cpuMillicores, 1000 * number(usage?.cpuCores)),
  wait: ({ usage }) => usage?.contention?.cpuWaitMillicores ?? 0,
  memory: ({ reserved, capacity }) => percentOf(reserved?.memoryBytes, capacity?.memoryBytes),
  vcpus: ({ reserved, capacity }) => percentOf(reserved?.vcpus, capacity?.vcpus),
};

/** @type {import("../ui/kit.js").Column<Api.Node>[]} */
const COLUMNS = [
  {
    title: "Node",
    sort: "name",
    cell: ({ name, address }) =>
      html`<span class="strong"><${Name} of=${name} /></span><small class="below mono">${address}</small>`,
  },
  { title: "State", sort: "state", cell: (node) => Status(stateOf(node)) },
  { title: "Location", sort: "location", cell: (node) => node.labels?.location },
  { title: "Domains", sort: "domains", numeric: true, cell: (node) => node.domainCount ?? 0 },
  {
    title: "CPU load",
    sort: "load",
    cell: ({ usage }) => usage?.cpuCores && Share(usage.cpuMillicores, 1000 * usage.cpuCores),
  },
  { title: "CPU wait", sort: "wait", cell: ContentionCell },
  {
    title: "Allocated memory",
    sort: "memory",
    cell: ({ reserved = {}, capacity = {} }) =>
      Share(
        reserved.memoryBytes,
        capacity.memoryBytes,
        `${size(reserved.memoryBytes)} of ${size(capacity.memoryBytes)}`,
      ),
  },
  {
    title: "Allocated vCPUs",
    sort: "vcpus",
    cell: ({ reserved = {}, capacity = {} }) =>
      Share(reserved.vcpus, capacity.vcpus, `${reserved.vcpus ?? 0} of ${capacity.vcpus ?? 0}`),
  },
  {
    title: "Actions",
    actions: true,
    cell: (node) => Menu({ name: `Actions for ${short(node.name)}`, items: actionsOf(node) }),
  },
];

/** @param {PageProps} props */
export function NodesPage({ query }) {
  const filters = useFilters(query);
  const nodes = useNodes();
  const all = nodes.data ?? [];
  const [search, state, location] = ["q", "state", "location"].map(filters.get);
  const found = all.filter(
    (node) =>
      matches(search, short(node.name), node.address, node.agentVersion, ...pairLines(node.labels)) &&
      (!state || stateOf(node) === state) &&
      (!location || node.labels?.location === location),
  );
  const selection = useSelection(JSON.stringify([search, state, location]));
  const locations = [...new Set(all.flatMap((node) => node.labels?.location ?? []))].sort();
  const places = locations.map((value) => ({ value, label: value }));
  const states = STATES.map((value) => ({ value, label: capital(value) }));
  const add = may("CreateJoinToken") && Button({ label: "Add node", tone: "primary", icon: "plus", run: addNode });
  return html`${PageHeader({ title: "Nodes", actions: add })}
  ${FilterBar(
    filters,
    TextFilter({ filters, name: "q", label: "Find a node", placeholder: "Name, address, label or version" }),
    ChoiceFilter({ filters, name: "state", label: "State", options: states }),
    ChoiceFilter({ filters, name: "location", label: "Location", options: places }),
  )}
  ${SelectionBar(found.length ? plural(found.length, "node") : "", selection, BulkActions(selection))}
  ${Table({
    label: "Nodes",
    from: nodes,
    ...inBrowser(filters, found, KEYS, "name"),
    selection: may("CordonNode") ? selection : undefined,
    columns: COLUMNS,
    empty: filters.isActive
      ? NO_MATCHES
      : { icon: "node", title: "No nodes have joined yet", text: "Nodes are the hosts that run your domains." },
  })}`;
}

/** @param {import("../ui/kit.js").RowSelection} selection */
function BulkActions(selection) {
  const names = [...selection.keys];
  /**
   * @param {string} label
   * @param {import("../ui/kit.js").View} body
   * @param {(name: string, form: import("../ui/kit.js").FormValues) => Promise<unknown>} work
   */
  function action(label, body, work) {
    const title = `${label}: ${plural(names.length, "node")}`;
    /** @param {import("../ui/kit.js").FormValues} form */
    function run(form) {
      selection.set(new Set());
      return BatchProgress({ title, names, work: (name) => work(name, form) });
    }
    const form = {
      title,
      confirm: label,
      run,
      body: html`<p class="strong">${listOf(names)}</p>
        ${body}`,
    };
    return Button({ label, run: () => openForm(form) });
  }
  const hint = "Domains on these nodes are not moved.";
  return [
    action("Cordon", html`<p>The nodes accept no new domains. Their domains keep running.</p>`, (name) =>
      api("CordonNode", { name }),
    ),
    action("Uncordon", html`<p>The nodes accept new domains again.</p>`, (name) => api("UncordonNode", { name })),
    action("Set location", LocationSelect({ label: "Location", name: "location", empty: "None", hint }), (name, form) =>
      setLocation(name, short(form.text("location"))),
    ),
  ];
}

const TABS = [
  { id: "domains", title: "Domains" },
  { id: "doctor", title: "Doctor" },
  { id: "events", title: "Events" },
];

/** @param {PageProps} props */
export function NodePage({ id, tab, query }) {
  const name = `nodes/${id}`;
  const held = useApi("GetNode", { name });
  const pools = useApi("ListPools", { node: name }, 15_000).data?.pools;
  const bases = useApi("ListBases", { name, pageSize: 1000 }, 15_000).data?.bases ?? [];
  const baseBytes = bases.reduce((sum, base) => sum + number(base.allocatedBytes), 0);
  const current = TABS.find((each) => each.id === tab)?.id ?? "domains";
  const [first, ...others] = held.data ? actionsOf(held.data) : [];
  /** @param {Api.Node} node */
  function content(node) {
    const facts = Details({
      ...contentionFacts(node),
      Address: node.address,
      Agent: node.agentVersion,
      Kernel: node.kernelVersion,
      Virtualization: node.cpuModel?.paravirtual ? "Paravirtual (experimental)" : "Hardware",
      "Migration bandwidth": node.copyBandwidthMax && `At most ${size(node.copyBandwidthMax)}/s`,
      "Bases for migrations": bases.length ? `${size(baseBytes)} of ${plural(bases.length, "domain")}` : undefined,
      Labels: pairLines(node.labels).join(", "),
    });
    return html`${node.stateReason && Banner({ tone: "warn", children: capital(node.stateReason) })}
    ${Card({ children: html`<${NodeLoad} node=${node} pools=${pools} />${facts}` })}
    ${Tabs({ label: "Node", base: `#/${name}`, current, tabs: TABS })}
    ${current === "domains" && DomainList({ query, fixed: { node: id } })}
    ${current === "doctor" && Findings({ node: name })}
    ${current === "events" && html`<${Events} subject=${name} count=${50} />`}`;
  }
  return html`${PageHeader({
    title: id,
    badges: held.data && Status(stateOf(held.data)),
    back: { href: "#/nodes", label: "Nodes" },
    actions: first && [Button(first), Menu({ label: "Manage", items: others })],
  })}
  ${Loaded({ from: held, children: content })}`;
}
