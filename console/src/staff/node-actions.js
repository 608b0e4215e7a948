// @ts-check
// Actions on nodes: joining, cordon, drain, maintenance, labels and removal.

import { DrainPlan, stateOf } from "../pages/nodes.js";
import { api, Checkbox, Code, confirmLoss, html, may, navigate, notify, openForm, pairLines } from "../ui/kit.js";
import { NumberField, readPairs, saveEdits, short, TextArea, time } from "../ui/kit.js";

const MIB = 2 ** 20;

/** @param {Api.Operation | undefined} operation */
const show = (operation) => navigate(operation?.name ?? "operations");

export function addNode() {
  openForm({
    title: "Add a node",
    confirm: "Create join command",
    body: html`<p>
      Install the packages <span class="mono">drover-agent</span> and <span class="mono">vpsctl</span> on the host. Then
      run the join command there as root.
    </p>`,
    async run() {
      const { token, expireTime } = await api("CreateJoinToken", { node: "nodes/-" });
      return html`${Code(`vpsctl join --role node ${token}`)}
        <p class="muted">Keep it secret: any number of hosts can join with it until ${time(expireTime)}.</p>`;
    },
  });
}

/**
 * Sets or removes the label `location`, and keeps the others.
 * @param {string} name
 * @param {string} id
 */
export async function setLocation(name, id) {
  const { labels = {}, etag } = await api("GetNode", { name });
  if (id) labels.location = id;
  else delete labels.location;
  return api("UpdateNode", { node: { name, labels }, etag });
}

/** @param {Api.Node} node */
function drain(node) {
  openForm({
    title: `Drain ${short(node.name)}`,
    confirm: "Start drain",
    body: html`<${DrainPlan} node=${node} />`,
    run: () => api("DrainNode", { name: node.name }).then(show),
  });
}

/** @param {Api.Node} node */
function prepareMaintenance({ name }) {
  openForm({
    title: `Prepare maintenance of ${short(name)}`,
    confirm: "Copy disks",
    body: html`<p>
      The disks of its domains are copied to their planned destinations in the background, and the domains stay where
      they are. A drain within the next 7 days then sends only memory and recent changes.
    </p>`,
    run: () => api("PrepareMaintenance", { name }).then(show),
  });
}

/** @param {Api.Node} node */
function limitBandwidth(node) {
  const { name, copyBandwidthMax } = node;
  const hint =
    "In MiB per second, for all of the node's migrations and disk copies. Leave it empty to use what is idle.";
  const value = copyBandwidthMax ? String(Math.round(Number(copyBandwidthMax) / MIB)) : "";
  openForm({
    title: `Migration bandwidth of ${short(name)}`,
    confirm: "Save limit",
    body: NumberField({ label: "Limit", name: "limit", min: 1, value, optional: true, hint }),
    run: (form) =>
      saveEdits(form, {
        opened: node,
        read: (form) => ({ copyBandwidthMax: String(form.number("limit") * MIB) }),
        load: () => api("GetNode", { name }),
        store: ({ changed }) => api("SetNodeBandwidth", { name, copyBandwidthMax: changed.copyBandwidthMax }),
      }),
  });
}

/** @param {Api.Node} node */
export function startMaintenance(node) {
  openForm({
    title: `Start maintenance of ${short(node.name)}`,
    confirm: "Start maintenance",
    body: html`<p>Unlike after a drain, the domains migrate back when you end the maintenance.</p>
      <${DrainPlan} node=${node} />`,
    run: () => api("StartMaintenance", { name: node.name }).then(show),
  });
}

/** @param {Api.Node} node */
function endMaintenance({ name }) {
  openForm({
    title: `End maintenance of ${short(name)}`,
    confirm: "End maintenance",
    body: html`<p>The node accepts domains again.</p>
      ${Checkbox({ label: "Migrate its domains back", name: "back", checked: true })}`,
    run: (form) => api("EndMaintenance", { name, leaveDomains: !form.checked("back") }).then(show),
  });
}

/** @param {Api.Node} node */
function editLabels(node) {
  const { name, labels } = node;
  const hint = "One KEY=VALUE per line. The label “location” puts the node into that location.";
  openForm({
    title: `Labels of ${short(name)}`,
    confirm: "Save labels",
    body: TextArea({ label: "Labels", name: "labels", value: pairLines(labels).join("\n"), optional: true, hint }),
    run: (form) =>
      saveEdits(form, {
        opened: node,
        read: (form) => ({ labels: readPairs(form, "labels") }),
        load: () => api("GetNode", { name }),
        store: ({ changed, etag }) => api("UpdateNode", { node: { name, ...changed }, etag }),
      }),
  });
}

/** @param {Api.Node} node */
function remove({ name }) {
  confirmLoss({
    title: `Remove ${short(name)}`,
    loses: "The cluster forgets the node and its labels. It must have no domains, and its agent must be stopped.",
    confirm: "Remove node",
    typed: short(name),
    async run() {
      await api("DeleteNode", { name });
      notify(`${short(name)} was removed.`);
      navigate("nodes");
    },
  });
}

/**
 * The actions that apply to a node now, the most likely one first.
 * @param {Api.Node} node
 * @returns {import("../ui/kit.js").MenuItem[]}
 */
export function actionsOf(node) {
  const { name, cordoned, inMaintenance } = node;
  const watch = async () => show((await api("ListOperations", { target: name, pageSize: 1 })).operations?.[0]);
  if (stateOf(node) === "draining") return [{ label: "View drain", run: watch }];
  if (!may("DrainNode")) return [];
  const canDrain = node.state === "NODE_STATE_READY" && (!cordoned || Boolean(node.domainCount));
  return [
    inMaintenance && { label: "End maintenance", run: () => endMaintenance(node) },
    cordoned && !inMaintenance && { label: "Return to service", run: () => api("UncordonNode", { name }) },
    canDrain && { label: "Drain…", run: () => drain(node) },
    canDrain && !inMaintenance && { label: "Start maintenance", run: () => startMaintenance(node) },
    canDrain && !inMaintenance && { label: "Prepare maintenance", run: () => prepareMaintenance(node) },
    !cordoned && { label: "Cordon", run: () => api("CordonNode", { name }) },
    { label: "Edit labels", run: () => editLabels(node) },
    { label: "Limit migration bandwidth", run: () => limitBandwidth(node) },
    !node.domainCount && { label: "Remove", danger: true, run: () => remove(node) },
  ].filter((item) => !!item);
}
