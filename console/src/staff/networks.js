// @ts-check
// The list of networks, and the page of one.

import { api, Banner, Button, Card, confirmLoss, html, Loaded, may, Menu, Meter, navigate, notify } from "../ui/kit.js";
import { openForm, PageHeader, short, Status, Table, useApi, usePaged } from "../ui/kit.js";
import { NetworkForm } from "./network-form.js";
import { CreateLink, NEW } from "./parts/forms.js";
import { Link, SLOW_MS, Titled } from "./parts/pickers.js";
import { count } from "./parts/quantity.js";
import { Share } from "./parts/share.js";

/** The API's cap of `addressesTotal`. */
const TOTAL_MAX = 2 ** 32 - 1;

/** @param {Api.Network} network */
const kindOf = ({ mode = "NETWORK_MODE_BRIDGED" }) => mode.slice("NETWORK_MODE_".length).toLowerCase();

/** @param {Api.Network} network */
const usage = ({ addressesUsed, addressesTotal }) =>
  `${count(addressesUsed)} ${addressesTotal === TOTAL_MAX ? "in use" : `of ${count(addressesTotal)}`}`;

/** @param {Api.Network} network */
const Actions = ({ name, mode, encrypted }) =>
  may("DeleteNetwork") &&
  Menu({
    name: `Actions for ${short(name)}`,
    items: [
      { label: "Edit", run: () => navigate(name ?? "networks") },
      ...(mode === "NETWORK_MODE_PRIVATE" ? [conversion(name, !encrypted)] : []),
      { label: "Delete", danger: true, run: () => remove(name) },
    ],
  });

/**
 * The menu item that changes a private network's encryption.
 * @param {string | undefined} name
 * @param {boolean} encrypted
 */
function conversion(name, encrypted) {
  const label = encrypted ? "Encrypt" : "Stop encrypting";
  const effect = encrypted
    ? "The nodes need WireGuard, and UDP port 7412 must be open between them. The network keeps its MTU, so large packets may be fragmented."
    : "Anyone on the network between the nodes could then read and forge its traffic.";
  const body = html`<p>${effect} Guests keep running, and lose packets while their nodes change the tunnel.</p>`;
  async function run() {
    await api("UpdateNetwork", { network: { name, encrypted }, updateMask: "encrypted" });
    notify(`The network ${short(name)} is ${encrypted ? "encrypted" : "no longer encrypted"}.`);
  }
  return { label, run: () => openForm({ title: `${label} ${short(name)}`, confirm: label, body, run }) };
}

/** @param {Api.Network} network */
const Encryption = ({ mode, encrypted }) =>
  mode === "NETWORK_MODE_PRIVATE" && !encrypted && Status("unencrypted", "warn");

/** @param {string} [name] */
function remove(name) {
  confirmLoss({
    title: `Delete the network ${short(name)}`,
    loses: "Its ranges, reservations and provider rules will be lost. A network that is in use cannot be deleted.",
    confirm: "Delete network",
    async run() {
      await api("DeleteNetwork", { name });
      notify(`The network ${short(name)} was deleted.`);
      navigate("networks");
    },
  });
}

export function NetworksPage() {
  const networks = usePaged("ListNetworks", {}, 100, SLOW_MS);
  return html`${PageHeader({
    title: "Networks",
    subtitle: "The subnets from which domains get their addresses.",
    actions: may("CreateNetwork") && CreateLink("Create network", `networks/${NEW}`),
  })}
  ${Table({
    label: "Networks",
    from: networks,
    pager: networks.pager,
    rows: (data) => data.networks,
    columns: [
      { title: "Network", cell: Titled },
      {
        title: "Mode",
        cell: (network) => html`${Status(kindOf(network))} ${Encryption(network)} ${Link(network.tenant)}`,
      },
      {
        title: "Subnets",
        cell: ({ subnet, ipv6Subnet, nat }) =>
          [subnet, nat && `NAT to ${nat.addresses?.join(", ")}`, ipv6Subnet].map(
            (text) => text && html`<div class="mono">${text}</div>`,
          ),
      },
      { title: "DHCP", cell: ({ dhcp }) => (dhcp ? "On" : "Off") },
      { title: "Addresses", cell: (network) => Share(network.addressesUsed, network.addressesTotal, usage(network)) },
      { title: "Actions", actions: true, cell: Actions },
    ],
    empty: { icon: "network", title: "No networks yet", text: "Add the subnet that your upstream provider assigned." },
  })}`;
}

/** @param {import("../ui/kit.js").PageProps} props */
export function NetworkPage({ id, query }) {
  const held = useApi("GetNetwork", id === NEW ? null : { name: `networks/${id}` }, SLOW_MS);
  const next = query.has("setup") ? "overview" : "networks";
  /** @param {Api.Network} network */
  function content(network) {
    const { addressesUsed: used, addressesTotal: total, routing } = network;
    return html`${routing?.hookError && Banner({ tone: "bad", title: "The failover hook failed", children: routing.hookError })}
      <div class="editor">${Card({ children: Meter({ label: "Addresses", used, total, text: usage(network) }) })}</div>
      ${NetworkForm({ initial: network, next })}`;
  }
  return html`${PageHeader({
    title: id === NEW ? "Create a network" : id,
    badges: held.data && Status(kindOf(held.data)),
    actions: held.data && may("DeleteNetwork") && Button({ label: "Delete", run: () => remove(held.data?.name) }),
    back: { href: "#/networks", label: "Networks" },
  })}
  ${id === NEW ? NetworkForm({ initial: {}, next }) : Loaded({ from: held, children: content })}`;
}
