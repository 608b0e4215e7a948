// @ts-check
// Capacity: the stock of plans, the allocated resources of locations and pools, and whether nodes can be drained.

import { allocatable } from "../pages/nodes.js";
import { component, html, may, Name, number, PageHeader, short, size, Status, Table, Tabs } from "../ui/kit.js";
import { duration, useApi, usePaged, word } from "../ui/kit.js";
import { inBrowser, useFilters } from "./parts/filters.js";
import { SLOW_MS, useNodes } from "./parts/pickers.js";
import { count } from "./parts/quantity.js";
import { percentOf, Share } from "./parts/share.js";
import { StockTable } from "./stock.js";

/** @typedef {{ query: URLSearchParams }} Props */

const TABS = [
  { id: "stock", title: "Stock", text: "The orders that would succeed now. Plans share capacity, so do not add them." },
  { id: "nodes", title: "Nodes", text: "The allocated vCPUs and memory of the nodes that accept domains." },
  { id: "drains", title: "Drains", text: "Whether each node, by itself, could be drained right now." },
  { id: "pools", title: "Pools", text: "The storage of all nodes, the most used first." },
];

/** @param {import("../ui/kit.js").PageProps} props */
export function CapacityPage({ id, query }) {
  const tab = (may("ListNodes") && TABS.find((each) => each.id === id)) || TABS[0];
  const content = { nodes: ByLocation, drains: Drains, pools: Pools }[tab.id] ?? StockTable;
  return html`${PageHeader({ title: "Capacity", subtitle: tab.text })}
  ${may("ListNodes") && Tabs({ label: "Capacity", base: "#/capacity", current: tab.id, tabs: TABS })}
  ${content({ query })}`;
}

/** @typedef {{ name: string, all: Api.Node[], open: Api.Node[] }} Site */

/** @param {Api.Node[]} nodes */
function sitesOf(nodes) {
  const groups = [...Map.groupBy(nodes, (node) => node.labels?.location ?? "")].sort(([a], [b]) => a.localeCompare(b));
  if (groups.length > 1) groups.unshift(["*", nodes]);
  const isOpen = (/** @type {Api.Node} */ node) => node.state === "NODE_STATE_READY" && !node.cordoned;
  return groups.map(([name, all]) => ({ name, all, open: all.filter(isOpen) }));
}

/**
 * @param {Site} site
 * @param {"vcpus" | "memoryBytes"} field
 * @param {(value: number) => string} show
 */
function Allocated({ open }, field, show) {
  const sum = (/** @type {"reserved" | "capacity"} */ part) =>
    open.reduce((total, node) => total + number(node[part]?.[field]), 0);
  const [used, total] = [sum("reserved"), sum("capacity")];
  return Share(used, total, `${show(Math.max(0, total - used))} free of ${show(total)}`);
}

/** @param {Site} site */
function SiteName({ name }) {
  if (!name) return "Without a location";
  const [title, filter] = name === "*" ? ["Whole cluster", ""] : [name, `?${new URLSearchParams({ location: name })}`];
  return html`<a class="strong" href="#/nodes${filter}">${title}</a>`;
}

const ByLocation = component(() =>
  Table({
    label: "Capacity by location",
    from: useNodes(),
    rows: sitesOf,
    columns: [
      { title: "Location", cell: SiteName },
      {
        title: "Nodes in service",
        numeric: true,
        cell: ({ open, all }) => `${count(open.length)} of ${count(all.length)}`,
      },
      {
        title: "Domains",
        numeric: true,
        cell: ({ all }) => count(all.reduce((sum, node) => sum + number(node.domainCount), 0)),
      },
      { title: "Memory", cell: (site) => Allocated(site, "memoryBytes", size) },
      { title: "vCPUs", cell: (site) => Allocated(site, "vcpus", count) },
    ],
    empty: { icon: "node", title: "No nodes have joined yet" },
  }),
);

/** @param {Api.DrainEstimate} estimate */
const Drainable = ({ blockedCount, obstacle }) =>
  blockedCount
    ? html`${Status(`${count(blockedCount)} blocked`, "warn")}<small class="below">${obstacle}</small>`
    : Status("yes", "good");

const Drains = component(() => {
  const estimates = usePaged("ListDrainEstimates", {}, 50, SLOW_MS);
  return Table({
    label: "Drains",
    from: estimates,
    pager: estimates.pager,
    rows: (answer) => answer.estimates ?? [],
    columns: [
      { title: "Node", cell: ({ node }) => html`<${Name} of=${node} />` },
      { title: "Domains", numeric: true, cell: ({ domainCount }) => count(domainCount) },
      { title: "Can be drained", cell: Drainable },
      { title: "Data to copy", numeric: true, cell: ({ copiedBytes }) => copiedBytes && size(copiedBytes) },
      {
        title: "Time",
        numeric: true,
        cell: ({ copiedBytes, expectedTime = "0s" }) => copiedBytes && duration(parseFloat(expectedTime)),
      },
      {
        title: "Busiest destination",
        numeric: true,
        cell: ({ copiedBytes, destinationLoadPercent = 0 }) => copiedBytes && `${destinationLoadPercent} % load`,
      },
    ],
    empty: { icon: "node", title: "No nodes have joined yet" },
  });
});

/** @param {Api.Pool} pool */
const nodeOf = ({ name = "" }) => name.split("/pools/")[0];

/** @type {Record<string, (pool: Api.Pool) => string | number | undefined>} */
const POOL_KEYS = {
  name: (pool) => short(pool.name),
  node: nodeOf,
  state: (pool) => pool.state,
  used: (pool) => percentOf(pool.usedBytes, pool.sizeBytes),
  allocated: (pool) => percentOf(pool.promisedBytes, allocatable(pool)),
};

/** @type {Record<string, string | undefined>} */
const KINDS = { lvm: "LVM thin", zfs: "ZFS", dir: "Directory", rbd: "Ceph RBD" };

const Pools = component((/** @type {Props} */ { query }) => {
  const pools = useApi("ListPools", {}, SLOW_MS);
  // Every node of a shared pool reports the same figures, unless the pool has failed there.
  const groups = Map.groupBy(pools.data?.pools ?? [], (pool) => `${pool.sharedUid ?? pool.name} ${pool.state}`);
  const distinct = [...groups.values()].map(([pool, ...others]) => ({ ...pool, others: others.length }));
  return Table({
    label: "Pools",
    from: pools,
    ...inBrowser(useFilters(query), distinct, POOL_KEYS, "used desc"),
    columns: [
      {
        title: "Pool",
        sort: "name",
        cell: ({ name, kind }) =>
          html`<span class="strong">${short(name)}</span><small class="below">${KINDS[word(kind)]}</small>`,
      },
      {
        title: "Node",
        sort: "node",
        cell: (pool) => html`<${Name} of=${nodeOf(pool)} />${pool.others > 0 && ` and ${count(pool.others)} more`}`,
      },
      {
        title: "State",
        sort: "state",
        cell: ({ state, stateReason }) =>
          html`${Status(word(state), state === "POOL_STATE_FILLING" ? "warn" : undefined)}<small class="below"
              >${stateReason}</small
            >`,
      },
      { title: "Volumes", numeric: true, cell: (pool) => count(pool.volumeCount) },
      {
        title: "Used",
        sort: "used",
        cell: ({ usedBytes, sizeBytes }) => Share(usedBytes, sizeBytes, `${size(usedBytes)} of ${size(sizeBytes)}`),
      },
      {
        title: "Allocated",
        sort: "allocated",
        cell: (pool) =>
          Share(pool.promisedBytes, allocatable(pool), `${size(pool.promisedBytes)} of ${size(allocatable(pool))}`),
      },
    ],
    empty: { icon: "disc", title: "No pools", text: "Each node reports its pools when it has joined." },
  });
});
