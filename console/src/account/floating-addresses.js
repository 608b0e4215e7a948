// @ts-check
// A customer's floating and primary addresses.

import { useState } from "preact/hooks";
import { isPrivate, ServerLink, serverName } from "../server/model.js";
import { editReverseDns } from "../server/networking.js";
import {
  api,
  Button,
  canOrder,
  Code,
  component,
  confirmLoss,
  Copy,
  html,
  Menu,
  notify,
  openForm,
  PageHeader,
  Select,
  Status,
  Table,
  useAll,
  word,
} from "../ui/kit.js";
import { listServers, NameField, ownName, ServerField } from "./fields.js";
import { addressPrice, ownPrices, unassignedPrice } from "./price-note.js";
import { displayName, listResources, locationsOf, useNamed } from "./resources.js";

const VERSIONS = [
  { value: "4", label: "IPv4" },
  { value: "6", label: "IPv6" },
];

const VersionField = component((/** @type {{ prices: Api.PriceList, label: string }} */ { prices, label }) => {
  const [version, onChange] = useState(VERSIONS[0].value);
  const price = addressPrice(prices, version === "6");
  return Select({ label: "Type", name: "version", options: VERSIONS, onChange, hint: price && `${label}: ${price}.` });
});

/** @param {Api.FloatingAddress} floating */
const kindOf = ({ primary, deleteWithDomain }) =>
  primary ? ["Primary", deleteWithDomain && html`<small>Deleted with its server</small>`] : "Floating";

export function FloatingAddresses() {
  const [named, server] = [useNamed("floatingAddresses"), useNamed("domains")];
  return html`${PageHeader({
    title: "Floating addresses",
    subtitle: "A floating address stays in your account, and can move from one server to another.",
    actions: [
      canOrder() && Button({ label: "Create primary address", icon: "plus", run: createPrimary }),
      Button({ label: "Create floating address", icon: "plus", tone: "primary", run: create }),
    ],
  })}
  ${Table({
    label: "Floating addresses",
    from: useAll("ListFloatingAddresses", "floatingAddresses", {}),
    rows: (all) => all,
    columns: [
      { title: "Name", cell: (floating) => html`<strong>${displayName(named(floating.name))}</strong>` },
      { title: "Address", cell: (floating) => Copy(floating.address) },
      { title: "Kind", cell: kindOf },
      { title: "Status", cell: ({ state }) => Status(word(state).replace("state ", "")) },
      { title: "Server", cell: ({ domain }) => domain && ServerLink(server(domain)) },
      { title: "Reverse DNS", cell: (floating) => floating.reverseDns },
      {
        title: "Actions",
        actions: true,
        cell: (floating) => Actions(floating, displayName(named(floating.name)), server),
      },
    ],
    empty: {
      icon: "globe",
      title: "No floating addresses yet",
      text: "Create one to replace a server without changing your DNS records.",
    },
  })}`;
}

/**
 * @param {Api.FloatingAddress} floating
 * @param {Api.Domain} server
 */
const Instructions = ({ address = "" }, server) =>
  html`<p>
      ${address} is assigned to ${serverName(server)}. Add it in the server, using its interface's name instead of eth0:
    </p>
    ${Code(`ip address add ${address}/${address.includes(":") ? 128 : 32} dev eth0`)}
    <small>To keep it after a reboot, add it to the server's network configuration too.</small>`;

async function create() {
  const [servers, { networks }] = await Promise.all([listServers(), api("ListNetworks", { pageSize: 1000 })]);
  openForm({
    title: "Create a floating address",
    confirm: "Create",
    body: html`${NameField()}
      <div class="fields">${VersionField({ prices: await ownPrices(), label: "Price" })}${ServerField(servers)}</div>`,
    async run(form) {
      const server = servers.find(({ name }) => name === form.text("server")) ?? {};
      const network = server.spec?.interfaces?.find((nic) => nic.network && !isPrivate(server, nic, networks))?.network;
      if (!network) throw new Error("This server is in no public network. Choose another one.");
      const floatingAddress = {
        name: ownName("floatingAddresses", form),
        network,
        domain: server.name,
        ipv6: form.text("version") === "6",
      };
      return Instructions(await api("CreateFloatingAddress", { floatingAddress }), server);
    },
  });
}

async function createPrimary() {
  const options = locationsOf(await listResources("plans"));
  openForm({
    title: "Create a primary address",
    confirm: "Create",
    body: html`<p>A primary address is a server's own public address. Choose it when you create a server.</p>
      ${NameField()}
      <div class="fields">
        ${VersionField({ prices: await ownPrices(), label: "Price while no server has it" })}
        ${options.length > 0 && Select({ label: "Location", name: "location", options })}
      </div>`,
    async run(form) {
      const name = ownName("floatingAddresses", form);
      const floatingAddress = { name, primary: true, ipv6: form.text("version") === "6" };
      const { address } = await api("CreateFloatingAddress", { floatingAddress, location: form.text("location") });
      notify(`${address} was created.`);
    },
  });
}

/**
 * @param {Api.FloatingAddress} floating
 * @param {string} title
 * @param {(name?: string) => Api.Domain} server
 */
function Actions({ name, address, ipv6, domain, reverseDns, state, primary, deleteWithDomain }, title, server) {
  /** @param {string} domain */
  const moveTo = (domain) => api("UpdateFloatingAddress", { floatingAddress: { name, domain }, updateMask: "domain" });
  const loadName = async () => (await api("GetFloatingAddress", { name })).reverseDns;
  /** @param {string} [reverseDns] */
  const saveName = (reverseDns) =>
    api("UpdateFloatingAddress", { floatingAddress: { name, reverseDns }, updateMask: "reverseDns" });
  const assign = async () =>
    openForm({
      title: `Assign ${address}`,
      confirm: "Assign",
      body: [
        ServerField(await listServers(), domain),
        primary && html`<p>The server must be stopped, and have no public address of this IP version.</p>`,
      ],
      async run(form) {
        const moved = await moveTo(form.text("server"));
        return primary ? notify(`${address} was assigned.`) : Instructions(moved, server(form.text("server")));
      },
    });
  async function toggleDeletion() {
    const floatingAddress = { name, deleteWithDomain: !deleteWithDomain };
    await api("UpdateFloatingAddress", { floatingAddress, updateMask: "deleteWithDomain" });
    notify(`${address} will be ${deleteWithDomain ? "kept" : "deleted"} when its server is deleted.`);
  }
  const unassign = async () =>
    confirmLoss({
      title: `Unassign ${address}`,
      confirm: "Unassign",
      loses: `${serverName(server(domain))} can no longer be reached at this address. The address stays in your account.`,
      body: primary && (await unassignedPrice(ipv6)),
      run: () => moveTo("").then(() => notify(`${address} is being unassigned.`)),
    });
  const remove = () =>
    confirmLoss({
      title: `Delete ${address}`,
      confirm: "Delete address",
      loses: "You lose this address and its reverse DNS name. It may be given to another customer.",
      run: () => api("DeleteFloatingAddress", { name }).then(() => notify(`${address} was deleted.`)),
    });
  return Menu({
    name: `Actions for ${title}`,
    items: [
      !(primary && domain) && { label: domain ? "Move to another server" : "Assign to a server", run: assign },
      primary && { label: deleteWithDomain ? "Keep after its server" : "Delete with its server", run: toggleDeletion },
      { label: "Edit reverse DNS", run: () => editReverseDns(address, reverseDns, loadName, saveName) },
      domain && { label: "Unassign", danger: true, run: unassign },
      { label: "Delete", danger: true, disabled: state !== "FLOATING_ADDRESS_STATE_UNASSIGNED", run: remove },
    ],
  });
}
