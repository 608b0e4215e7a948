// @ts-check
// The nodes that are out of service, and the start of a maintenance.

import { stateOf } from "../pages/nodes.js";
import { api, Button, capital, component, html, may, Menu, Meter, Name, openForm, PageHeader } from "../ui/kit.js";
import { short, Status, Table, useApi } from "../ui/kit.js";
import { actionsOf, startMaintenance } from "./node-actions.js";
import { inBrowser, useFilters } from "./parts/filters.js";
import { NodeField, useNodes } from "./parts/pickers.js";

function chooseNode() {
  openForm({
    title: "Start maintenance",
    confirm: "Show plan",
    body: NodeField({ label: "Node", name: "node", hint: "You see the planned migrations before any starts." }),
    run: async (form) => startMaintenance(await api("GetNode", { name: `nodes/${form.text("node")}` })),
  });
}

const Progress = component((/** @type {{ target?: string }} */ { target }) => {
  const operation = useApi("ListOperations", { target, activeOnly: true, pageSize: 1 }).data?.operations?.[0];
  if (!operation) return null;
  const { statusMessage = "Drain", progressPercent: used = 0 } = operation;
  return Meter({ label: capital(statusMessage), used, total: 100, text: `${used} %`, progress: true });
});

/** @param {Api.Node} node */
function Actions(node) {
  const [first, ...items] = actionsOf(node);
  const name = `Actions for ${short(node.name)}`;
  return first && [Button(first), Menu({ name, items })];
}

/** @param {import("../ui/kit.js").PageProps} props */
export function MaintenancePage({ query }) {
  const nodes = useNodes();
  const closed = (nodes.data ?? []).filter((node) => node.cordoned || node.inMaintenance);
  return html`${PageHeader({
    title: "Maintenance",
    subtitle: "Maintenance migrates a node's domains away while they run, and back afterwards.",
    actions: may("StartMaintenance") && Button({ label: "Start maintenance", tone: "primary", run: chooseNode }),
  })}
  ${Table({
    label: "Nodes out of service",
    from: nodes,
    ...inBrowser(useFilters(query), closed, { name: (node) => node.name, state: stateOf }, "name"),
    columns: [
      { title: "Node", sort: "name", cell: (node) => html`<${Name} of=${node.name} />` },
      { title: "State", sort: "state", cell: (node) => Status(stateOf(node)) },
      { title: "Domains left", numeric: true, cell: (node) => node.domainCount ?? 0 },
      { title: "Progress", cell: (node) => stateOf(node) === "draining" && Progress({ target: node.name }) },
      { title: "Actions", actions: true, cell: Actions },
    ],
    empty: { icon: "check", title: "No node is in maintenance", text: "Cordoned and drained nodes appear here too." },
  })}`;
}
