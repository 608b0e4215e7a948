// @ts-check
// Locations, and the nodes that belong to them.

import { useState } from "preact/hooks";
import { api, Banner, Button, Checkbox, component, confirmLoss, html, Loaded, may, Menu, notify } from "../ui/kit.js";
import { openForm, PageHeader, plural, saveEdits, short, Table, TextField } from "../ui/kit.js";
import { setLocation } from "./node-actions.js";
import { forEach } from "./parts/bulk.js";
import { matches } from "./parts/filters.js";
import { IdField, readName, Row } from "./parts/forms.js";
import { Link, NetworkSelect, titleOf, useLocations, useNodes } from "./parts/pickers.js";

const FILTER_FROM = 12;

export function LocationsPage() {
  const create = Button({ label: "Create location", tone: "primary", icon: "plus", run: () => editLocation({}) });
  /** @param {Api.Location} location */
  const actions = (location) =>
    Menu({
      name: `Actions for ${short(location.name)}`,
      items: [
        { label: "Edit", run: () => editLocation(location) },
        { label: "Delete", danger: true, run: () => remove(location) },
      ],
    });
  /** @param {Api.Location} location */
  function nodes({ name, nodeCount }) {
    const text = plural(nodeCount, "node");
    return may("ListNodes") ? html`<a href="#/nodes?location=${short(name)}">${text}</a>` : text;
  }
  return html`${PageHeader({
    title: "Locations",
    subtitle: "The sites in which you sell. Drains, balancing and automatic restart keep a domain in its location.",
    actions: may("CreateLocation") && create,
  })}
  ${Table({
    label: "Locations",
    from: useLocations(),
    rows: (locations) => locations,
    columns: [
      { title: "Location", cell: (location) => html`<span class="strong">${titleOf(location)}</span>` },
      { title: "ID", cell: ({ name }) => short(name) },
      { title: "Network", cell: ({ network }) => Link(network) || "The plan's" },
      { title: "Nodes", cell: nodes },
      { title: "Domains", cell: ({ name }) => html`<a href="#/servers?location=${short(name)}">Show domains</a>` },
      may("UpdateLocation") && { title: "Actions", actions: true, cell: actions },
    ],
    empty: { icon: "pin", title: "No locations", text: "Without locations, an order can be placed on any node." },
  })}`;
}

/** The form gets only the changed nodes, as `join` and `leave`. */
const NodeChoices = component((/** @type {{ id: string }} */ { id }) => {
  const [search, onChange] = useState("");
  const [changes, setChanges] = useState(/** @type {Map<string, boolean>} */ (new Map()));
  /** @param {Api.Node} node */
  function choice({ name = "", labels = {} }) {
    const isMember = Boolean(id) && labels.location === id;
    const label = short(name) + (labels.location && !isMember ? ` (now in ${labels.location})` : "");
    const toggle = (/** @type {boolean} */ isOn) => setChanges((all) => new Map(all).set(name, isOn));
    return html`<div key=${name} hidden=${!matches(search, label)}>
      ${Checkbox({ label, name: "", checked: isMember, onChange: toggle })}
    </div>`;
  }
  const list = (/** @type {Api.Node[]} */ nodes) =>
    html`${nodes.length >= FILTER_FROM && TextField({ label: "Find nodes", name: "", optional: true, onChange })}
      <div class="options scrolling">${nodes.length ? nodes.map(choice) : "No nodes have joined yet."}</div>`;
  return html`<fieldset class="stack tight">
    <legend>Nodes</legend>
    ${[...changes].map(([name, isOn]) => html`<input type="hidden" name=${isOn ? "join" : "leave"} value=${name} />`)}
    ${Loaded({ from: useNodes(), children: list })}
    <small>The selected nodes get the label “location”. Their domains are not moved.</small>
  </fieldset>`;
});

/** @param {import("../ui/kit.js").FormValues} form */
const readLocation = (form) => ({ displayName: form.text("displayName"), network: form.text("network") });

/** @param {Api.Location} held One without a name is created. */
export function editLocation(held) {
  openForm({
    title: held.name ? `Edit ${short(held.name)}` : "Create a location",
    confirm: held.name ? "Save location" : "Create location",
    body: [
      Row(
        !held.name && IdField("fra"),
        TextField({
          label: "Display name",
          name: "displayName",
          value: held.displayName,
          placeholder: "Frankfurt",
          optional: true,
        }),
      ),
      NetworkSelect({ label: "Network for orders", name: "network", value: held.network, empty: "The plan's network" }),
      NodeChoices({ id: short(held.name) }),
    ],
    async run(form) {
      const name = held.name ?? readName(form, "locations");
      await (held.name
        ? saveEdits(form, {
            opened: held,
            read: readLocation,
            load: async () => (await api("ListLocations", {})).locations?.find((each) => each.name === name),
            store: ({ whole: { displayName, network }, etag }) =>
              api("UpdateLocation", { location: { name, displayName, network }, etag }),
          })
        : api("CreateLocation", { location: { name, ...readLocation(form) } }));
      const joining = form.all("join");
      /** @param {string} node */
      async function relabel(node) {
        if (joining.includes(node)) return setLocation(node, short(name));
        // A node of another location may have been selected and cleared again.
        const { labels } = await api("GetNode", { name: node });
        return labels?.location === short(name) && setLocation(node, "");
      }
      const failures = await forEach([...joining, ...form.all("leave")], relabel);
      if (!failures.size) return notify(`The location ${short(name)} was saved.`);
      const children = [...failures].map(([node, problem]) => html`<p>${short(node)}: ${problem}</p>`);
      return Banner({ tone: "warn", title: "The location was saved, but these nodes were not changed", children });
    },
  });
}

/** @param {Api.Location} location */
function remove({ name }) {
  confirmLoss({
    title: `Delete the location ${short(name)}`,
    loses:
      "Orders for this location will fail. Its nodes keep their label. It cannot be deleted while a domain or plan names it.",
    confirm: "Delete location",
    run: () => api("DeleteLocation", { name }).then(() => notify(`The location ${short(name)} was deleted.`)),
  });
}
