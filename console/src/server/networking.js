// @ts-check
// A server's addresses, reverse DNS, private networks, host name and traffic periods.

import { NameField, ownName } from "../account/fields.js";
import { connectServer } from "../account/networks.js";
import { unassignedPrice } from "../account/price-note.js";
import { displayName, useNamed, useResources } from "../account/resources.js";
import {
  api,
  Button,
  canOrder,
  Card,
  Copy,
  Details,
  hasAccount,
  html,
  may,
  notify,
  openForm,
  ownId,
  saveEdits,
  size,
  Table,
  TextArea,
  TextField,
  useAll,
  useApi,
} from "../ui/kit.js";
import { track } from "./activity.js";
import { can, dateOf, isPrivate } from "./model.js";
import { PortForwards } from "./nat.js";

/**
 * @param {Api.NetworkInterface} nic
 * @returns {Api.Address[]}
 */
const addressesOf = (nic) =>
  (nic.addresses ?? []).map((address) => {
    const ipv4 = { prefixLength: nic.prefixLength, gateway: nic.gateway };
    const ipv6 = { prefixLength: nic.ipv6PrefixLength, gateway: nic.ipv6Gateway };
    const other = nic.fromOtherNetworks?.find((other) => other.address === address);
    return other ?? { address, network: nic.network, ...(address.includes(":") ? ipv6 : ipv4) };
  });

/** @param {import("./model.js").TabProps} props */
export function Networking({ domain }) {
  const named = useNamed("networks");
  const networks = useAll("ListNetworks", "networks", hasAccount() ? {} : null, 30_000).data;
  const owned = useResources("floatingAddresses").data;
  const kept = owned && (owned.resources ?? []).map(({ floatingAddress }) => floatingAddress?.address);
  const nics = domain.spec?.interfaces ?? [];
  const privateNics = nics.filter((nic) => isPrivate(domain, nic, networks));
  const publicNics = nics.filter((nic) => !privateNics.includes(nic));
  return html`${Addresses(domain, publicNics, kept)}${PortForwards(domain)}
    <div class="cards">${HostName(domain)}${Floating(domain)}</div>
    ${(hasAccount() || privateNics.length > 0) && PrivateNetworks(domain, privateNics, networks ?? [], named)}
    ${may("ListTrafficPeriods") && html`<${TrafficPeriods} domain=${domain} />`}`;
}

/**
 * Asks for the reverse DNS name of an address.
 * @param {string | undefined} address
 * @param {string | undefined} value
 * @param {() => Promise<string | undefined>} load
 * @param {(hostName?: string) => Promise<unknown>} save
 */
export function editReverseDns(address, value, load, save) {
  const hint = "Mail servers expect this name to resolve to the address. Leave it empty to remove the record.";
  openForm({
    title: `Reverse DNS of ${address}`,
    confirm: "Save",
    body: TextField({
      label: "Reverse DNS name",
      name: "ptr",
      value,
      optional: true,
      placeholder: "mail.example.com",
      hint,
    }),
    async run(form) {
      await saveEdits(form, {
        opened: { value },
        read: (form) => ({ value: form.text("ptr") }),
        load: async () => ({ value: await load() }),
        store: ({ whole }) => save(whole.value),
      });
      notify("The reverse DNS name was saved.");
    },
  });
}

/**
 * @param {Api.Domain} domain
 * @param {Api.Address} row
 */
function KeepButton(domain, { address }) {
  const ask = async () =>
    openForm({
      title: `Keep ${address}`,
      confirm: "Keep address",
      body: html`<p>It becomes a primary address, which stays in your account when the server is deleted.</p>
        ${await unassignedPrice(address?.includes(":"))}${NameField()}`,
      async run(form) {
        const name = ownName("floatingAddresses", form);
        await api("CreateFloatingAddress", { floatingAddress: { name, primary: true, domain: domain.name, address } });
        notify(`${address} is now a primary address.`);
      },
    });
  return Button({ label: "Keep", name: `Keep ${address}`, run: ask });
}

/**
 * @param {Api.Domain} domain
 * @param {Api.NetworkInterface[]} nics
 * @param {(string | undefined)[] | null} [kept] The account's floating and primary addresses, once they are known.
 */
function Addresses(domain, nics, kept) {
  const { name, contract } = domain;
  const dedicated = nics.flatMap((nic) => nic.addresses ?? []).filter((own) => own !== domain.nat?.privateAddress);
  /** @param {Api.Address} row */
  const keep = (row) =>
    canOrder() &&
    contract?.orderedByTenant &&
    kept?.includes(row.address) === false &&
    dedicated.find((own) => own.includes(":") === row.address?.includes(":")) === row.address &&
    KeepButton(domain, row);
  /** @param {Api.Address} row */
  const edit = ({ address = "" }) =>
    address !== domain.nat?.privateAddress &&
    Button({
      label: "Edit reverse DNS",
      name: `Edit reverse DNS of ${address}`,
      run: () =>
        editReverseDns(
          address,
          contract?.reverseDns?.[address],
          async () => (await api("GetDomain", { name })).contract?.reverseDns?.[address],
          (hostName) => api("SetReverseDns", { name, address, hostName }),
        ),
    });
  /** @param {(string | undefined)[]} values */
  const lines = (values) => values.length > 0 && [...new Set(values)].map((value) => html`<div>${Copy(value)}</div>`);
  const table = Table({
    label: "Addresses",
    from: { data: nics },
    rows: (nics) => nics.flatMap(addressesOf),
    key: (row) => row.address,
    columns: [
      { title: "Address", cell: (row) => Copy(row.address) },
      { title: "Prefix", cell: (row) => row.prefixLength && `/${row.prefixLength}` },
      { title: "Gateway", cell: (row) => (row.gateway ? Copy(row.gateway) : html`<span class="muted">None</span>`) },
      {
        title: "Reverse DNS",
        cell: (row) => contract?.reverseDns?.[row.address ?? ""] ?? html`<span class="muted">Not set</span>`,
      },
      can(domain, "SetReverseDns") && { title: "Actions", actions: true, cell: (row) => [keep(row), " ", edit(row)] },
    ],
    empty: {
      title: "No public address is assigned",
      text: contract?.orderedByTenant
        ? "To add one, stop the server and assign a primary address under Floating addresses."
        : "Contact support if this server needs one.",
    },
  });
  const details = Details({
    "IPv6 subnet": lines(nics.flatMap((nic) => nic.ipv6Prefixes ?? [])),
    "DNS servers": lines(nics.flatMap((nic) => nic.nameServers ?? [])),
    "MAC address": lines(nics.map((nic) => nic.mac)),
  });
  return Card({ title: "Addresses", children: html`${table}${details}` });
}

/** @param {Api.Domain} domain */
function HostName(domain) {
  const { name, spec } = domain;
  const value = spec?.cloudInit?.hostName ?? ownId(name);
  const hint = "The server takes the name at its next start, or when you reboot it from the Power menu.";
  const edit = () =>
    openForm({
      title: "Change the host name",
      confirm: "Save",
      body: TextField({ label: "Host name", name: "hostName", value, maxLength: 253, hint }),
      async run(form) {
        const saved = await saveEdits(form, {
          opened: spec?.cloudInit ?? {},
          read: (form) => ({ hostName: form.text("hostName") }),
          load: async () => (await api("GetDomain", { name })).spec?.cloudInit,
          store: ({ whole: { hostName } }) => api("SetHostName", { name, hostName }),
        });
        if (saved)
          notify(`The host name ${saved.hostName} was saved. Reboot the server from the Power menu to apply it.`);
      },
    });
  return Card({
    title: "Host name",
    actions:
      spec?.cloudInit && can(domain, "SetHostName") && Button({ label: "Change", name: "Change host name", run: edit }),
    children: html`<p>${spec?.cloudInit ? Copy(value) : "The operating system sets its own host name."}</p>`,
  });
}

/** @param {Api.Domain} domain */
const Floating = ({ floatingAddresses }) =>
  Card({
    title: "Floating addresses",
    actions: hasAccount() && html`<a class="button" href="#/floating-addresses">Manage</a>`,
    children:
      floatingAddresses?.map((address) => html`<p>${Copy(address)}</p>`) ??
      html`<p class="muted">None is assigned. A floating address can move between your servers.</p>`,
  });

/**
 * @param {Api.Domain} domain
 * @param {Api.NetworkInterface[]} nics
 * @param {Api.Network[]} networks
 * @param {ReturnType<typeof useNamed>} named
 */
function PrivateNetworks(domain, nics, networks, named) {
  const others = networks
    .filter(({ name }) => !nics.some((nic) => nic.network === name))
    .map(({ name }) => named(name));
  const titleOf = (/** @type {Api.NetworkInterface} */ nic) => displayName(named(nic.network));
  const connect = Button({ label: "Connect to a network", run: () => connectServer([domain], others) });
  const manage = html`<a class="button" href="#/networks">Manage</a>`;
  return Card({
    title: "Private networks",
    actions: hasAccount() && (others.length > 0 && can(domain, "AddInterface") ? connect : manage),
    children: Table({
      label: "Private networks",
      from: { data: nics },
      rows: (nics) => nics,
      key: (nic) => nic.mac,
      columns: [
        { title: "Network", cell: titleOf },
        {
          title: "Address",
          cell: (nic) => addressesOf(nic).map((row) => html`<div>${Copy(`${row.address}/${row.prefixLength}`)}</div>`),
        },
        { title: "MAC address", cell: (nic) => Copy(nic.mac) },
        { title: "MTU", numeric: true, cell: (nic) => nic.mtu },
        {
          title: "Actions",
          actions: true,
          cell: (nic) => [AliasButton(domain, nic, titleOf(nic)), " ", DisconnectButton(domain, nic, titleOf(nic))],
        },
      ],
      empty: {
        title: "Not connected",
        text: "Servers in a private network reach each other without using their included traffic.",
      },
    }),
  });
}

/** @param {{ domain: Api.Domain }} props */
function TrafficPeriods({ domain }) {
  return Card({
    title: "Traffic",
    children: Table({
      label: "Traffic periods",
      from: useApi("ListTrafficPeriods", { name: domain.name }, 60_000),
      rows: (data) => data.periods,
      key: (period) => period.startTime,
      columns: [
        { title: "Period", cell: (period) => `${dateOf(period.startTime)} – ${dateOf(period.endTime)}` },
        { title: "Incoming", numeric: true, cell: (period) => size(period.netInBytes) },
        { title: "Outgoing", numeric: true, cell: (period) => size(period.netOutBytes) },
        { title: "Counted", numeric: true, cell: (period) => size(period.trafficBytes) },
        {
          title: "Included",
          numeric: true,
          cell: ({ trafficLimitBytes: limit }) => (limit ? size(limit) : "No limit"),
        },
      ],
      empty: { title: "No traffic has been counted yet", text: "It appears here once the server has run." },
    }),
  });
}

/**
 * @param {Api.Domain} domain
 * @param {Api.NetworkInterface} nic
 * @param {string} network
 */
function DisconnectButton(domain, { mac }, network) {
  const ask = () =>
    openForm({
      title: `Disconnect from ${network}`,
      confirm: "Disconnect",
      danger: true,
      body: html`<p>The server loses this interface and its addresses at once.</p>`,
      run: async () => track(await api("RemoveInterface", { name: domain.name, mac }), "The server was disconnected."),
    });
  const name = `Disconnect from ${network}`;
  return hasAccount() && can(domain, "RemoveInterface") && Button({ label: "Disconnect", name, run: ask });
}

/**
 * @param {Api.Domain} domain
 * @param {Api.NetworkInterface} nic
 * @param {string} title
 */
function AliasButton(domain, { network, addresses = [] }, title) {
  const aliases = addresses.filter((own) => addresses.find((one) => one.includes(":") === own.includes(":")) !== own);
  const ask = () =>
    openForm({
      title: `Alias addresses in ${title}`,
      confirm: "Save",
      body: TextArea({
        label: "Alias addresses",
        name: "aliases",
        value: aliases.join("\n"),
        optional: true,
        hint: "Free addresses of the network, one per line. Add them in the operating system too.",
      }),
      async run(form) {
        await api("SetAliasAddresses", {
          name: domain.name,
          network,
          addresses: form.lines("aliases"),
          etag: domain.etag,
        });
        notify("The alias addresses were saved.");
      },
    });
  const name = `Edit aliases in ${title}`;
  return hasAccount() && can(domain, "SetAliasAddresses") && Button({ label: "Edit aliases", name, run: ask });
}
