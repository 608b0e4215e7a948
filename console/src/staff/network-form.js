// @ts-check
// The form that creates or changes a network.

import { useState } from "preact/hooks";
import {
  api,
  Card,
  Checkbox,
  component,
  may,
  navigate,
  notify,
  pairLines,
  readPairs,
  saveEdits,
  Select,
  short,
  TextArea,
  TextField,
} from "../ui/kit.js";
import { Editor, IdField, Limit, More, readChoice, readList, readName, Row } from "./parts/forms.js";
import { ProviderRulesFields, readProviderRules } from "./parts/mail.js";
import { isPublic, nameOf, NodeField } from "./parts/pickers.js";

/** @typedef {import("../ui/kit.js").FormValues} FormValues */

/** @type {{ value: Api.NetworkMode, label: string, hint: string }[]} */
const MODES = [
  { value: "NETWORK_MODE_BRIDGED", label: "Bridged", hint: "The nodes share an Ethernet segment or VLAN." },
  {
    value: "NETWORK_MODE_ROUTED",
    label: "Routed",
    hint: "Each node routes its guests' addresses, as on rented servers.",
  },
];

/** @type {{ value: Api.Upstream, label: string }[]} */
const UPSTREAMS = [
  { value: "UPSTREAM_STATIC", label: "Always routes to one node" },
  { value: "UPSTREAM_FAILOVER", label: "Routes to one node, with a failover hook" },
  { value: "UPSTREAM_BGP", label: "Learns each address by BGP" },
  { value: "UPSTREAM_ON_LINK", label: "Resolves each address by ARP or NDP" },
];

export const NetworkForm = component((/** @type {{ initial: Api.Network, next: string }} */ { initial, next }) => {
  const [held] = useState(initial);
  const [mode, setMode] = useState(/** @type {string} */ (held.mode ?? "NETWORK_MODE_BRIDGED"));
  const isNew = !held.name;
  const isRouted = mode === "NETWORK_MODE_ROUTED";
  const isBridged = mode === "NETWORK_MODE_BRIDGED";
  /** @param {FormValues} form */
  async function run(form) {
    if (!isNew) await update(form, held, isRouted);
    else await api("CreateNetwork", { network: { ...readNetwork(form, isRouted), name: readName(form, "networks") } });
    notify(`The network was ${isNew ? "created" : "saved"}.`);
    navigate(next);
  }
  const hint = MODES.find(({ value }) => value === mode)?.hint;
  const connection = [
    isNew && Row(IdField("public"), Select({ label: "Mode", name: "mode", options: MODES, hint, onChange: setMode })),
    isBridged && Bridge(held),
    isRouted && Routing({ held: held.routing ?? {}, isNew }),
    Row(
      Limit({ label: "MTU", name: "mtu", value: held.mtu, min: 1280, max: 9216, placeholder: "1500" }),
      TextField({
        label: "Node labels",
        name: "nodeLabels",
        value: held.nodeLabels?.join(", "),
        optional: true,
        placeholder: "location=fra",
        hint: "Only nodes with all these labels are connected.",
      }),
    ),
  ];
  const rulesText = "Evaluated after those of the domain and its plan, and before the customer's firewall.";
  return Editor({
    allowed: may(isNew ? "CreateNetwork" : "UpdateNetwork"),
    confirm: isNew ? "Create network" : "Save network",
    run,
    children: [
      Card({ title: "Connection", children: connection }),
      Addresses(held, isRouted),
      isRouted && (isNew || held.nat) && Nat(held),
      Allocation(held, isBridged),
      Card({ title: "Provider rules", text: rulesText, children: ProviderRulesFields(held.providerRules) }),
    ],
  });
});

/** @param {Api.Network} network */
const Bridge = ({ name, bridge, vlan }) =>
  Row(
    TextField({
      label: "Bridge",
      name: "bridge",
      value: bridge,
      optional: true,
      placeholder: "The node's default",
      disabled: !!name,
    }),
    Limit({ label: "VLAN", name: "vlan", value: vlan, min: 1, max: 4094, placeholder: "None", disabled: !!name }),
  );

const Routing = component((/** @type {{ held: Api.Routing, isNew: boolean }} */ { held, isNew }) => {
  const [upstream, onChange] = useState(/** @type {string} */ (held.upstream ?? "UPSTREAM_STATIC"));
  const isStatic = upstream === "UPSTREAM_STATIC";
  const forwarding = "This node then forwards their traffic. Otherwise all domains of the network run on it.";
  return [
    Row(
      Select({
        label: "Upstream router",
        name: "upstream",
        value: upstream,
        options: UPSTREAMS,
        onChange,
        disabled: !isNew,
      }),
      (isStatic || upstream === "UPSTREAM_FAILOVER") &&
        NodeField({ label: "Routed to node", name: "node", value: short(held.node), optional: !isStatic }),
    ),
    isStatic &&
      Checkbox({
        label: "Let domains run on other nodes",
        name: "allowForwarding",
        checked: held.allowForwarding,
        hint: forwarding,
      }),
    Row(
      Limit({
        label: "IPv6 prefix length per domain",
        name: "prefix",
        value: held.ipv6PrefixLength,
        min: 48,
        max: 128,
        placeholder: upstream === "UPSTREAM_ON_LINK" ? "128" : "64",
        disabled: !isNew,
      }),
      Limit({
        label: "Seconds of forwarding after a migration",
        name: "forwardSeconds",
        value: held.forwardSeconds,
        max: 3600,
        placeholder: "30",
      }),
    ),
  ];
});

/**
 * @param {Api.Network} held
 * @param {boolean} isRouted
 */
function Addresses(held, isRouted) {
  /**
   * @param {string} label
   * @param {"subnet" | "gateway" | "ipv6Subnet" | "ipv6Gateway"} name
   * @param {string} placeholder
   */
  const field = (label, name, placeholder, readOnly = false) =>
    TextField({
      label,
      name,
      value: held[name],
      optional: true,
      placeholder: held.name ? "None" : placeholder,
      readOnly,
    });
  return Card({
    title: "Addresses",
    text: "Enter an IPv4 subnet, an IPv6 subnet, or both. A subnet cannot be changed later.",
    children: [
      Row(
        field("IPv4 subnet", "subnet", "192.0.2.0/24", !!held.subnet),
        isPublic(held) && field("IPv4 gateway", "gateway", isRouted ? "169.254.0.1" : "192.0.2.1"),
      ),
      Row(
        field("IPv6 subnet", "ipv6Subnet", isRouted ? "2001:db8::/48" : "2001:db8::/64", !!held.ipv6Subnet),
        isPublic(held) && field("IPv6 gateway", "ipv6Gateway", "fe80::1"),
      ),
      TextField({
        label: "Name servers",
        name: "nameServers",
        value: held.nameServers?.join(", "),
        optional: true,
        hint: "Up to four addresses, separated by commas.",
      }),
      Checkbox({
        label: "Answer DHCP requests",
        name: "dhcp",
        checked: held.dhcp,
        hint: "For guests without cloud-init, such as those installed from an ISO.",
      }),
    ],
  });
}

/** @param {Api.Network} network */
function Nat({ nat }) {
  const fixed = { max: 65535, disabled: !!nat };
  return Card({
    title: "NAT",
    text: "With shared addresses, the IPv4 subnet must be private, and each domain gets a range of ports.",
    children: [
      TextField({
        label: "Shared IPv4 addresses",
        name: "natAddresses",
        value: nat?.addresses?.join(", "),
        optional: !nat,
        hint: "Separated by commas. More can be appended later, but none removed.",
      }),
      Row(
        Limit({ label: "First port", name: "firstPort", value: nat?.firstPort, placeholder: "10000", ...fixed }),
        Limit({ label: "Ports per domain", name: "ports", value: nat?.portsPerDomain, placeholder: "1000", ...fixed }),
      ),
    ],
  });
}

/**
 * A network has either ranges or a first and a last address for each IP version. The form shows both as ranges.
 * @param {Api.Network} network
 */
function rangesOf({ ranges = [], firstAddress, lastAddress, ipv6FirstAddress, ipv6LastAddress }) {
  const bounds = [
    [firstAddress, lastAddress],
    [ipv6FirstAddress, ipv6LastAddress],
  ];
  return bounds.flatMap(([first, last], isIpv6) => {
    const listed = ranges.filter((range) => range.includes(":") === Boolean(isIpv6));
    return listed.length || !first || !last ? listed : [`${first}-${last}`];
  });
}

/**
 * @param {Api.Network} held
 * @param {boolean} isBridged
 */
function Allocation(held, isBridged) {
  /**
   * @param {string} label
   * @param {string} name
   * @param {string[] | undefined} lines
   * @param {string} hint
   */
  const list = (label, name, lines, hint) =>
    TextArea({ label, name, value: lines?.join("\n"), optional: true, rows: 3, hint });
  return Card({
    title: "Allocation",
    text: "Domains keep their addresses when you change these lists.",
    children: [
      list(
        "Ranges",
        "ranges",
        rangesOf(held),
        "One per line, such as 192.0.2.10-192.0.2.99. If empty, the whole subnet.",
      ),
      More(
        "Exceptions",
        Row(
          list("Reserved", "reserved", held.reserved, "Assigned only on request."),
          list("Blocked", "blocked", held.blocked, "Never assigned again."),
        ),
        isBridged && list("Fixed MAC addresses", "macs", pairLines(held.macs), "One IP=MAC per line."),
      ),
    ],
  });
}

/**
 * @param {FormValues} form
 * @param {boolean} isRouted
 * @returns {Api.Network}
 */
function readNetwork(form, isRouted) {
  const routing = {
    upstream: readChoice(form, "upstream", UPSTREAMS),
    node: nameOf("nodes", form.text("node")),
    allowForwarding: form.checked("allowForwarding"),
    ipv6PrefixLength: form.number("prefix"),
    forwardSeconds: form.number("forwardSeconds"),
  };
  const addresses = readList(form, "natAddresses");
  const nat = { addresses, firstPort: form.number("firstPort"), portsPerDomain: form.number("ports") };
  const providerRules = readProviderRules(form);
  return {
    mode: readChoice(form, "mode", MODES),
    bridge: form.text("bridge"),
    vlan: form.number("vlan"),
    routing: isRouted ? routing : undefined,
    nat: addresses.length ? nat : undefined,
    mtu: form.number("mtu"),
    nodeLabels: readList(form, "nodeLabels"),
    subnet: form.text("subnet"),
    gateway: form.text("gateway"),
    ipv6Subnet: form.text("ipv6Subnet"),
    ipv6Gateway: form.text("ipv6Gateway"),
    nameServers: readList(form, "nameServers"),
    dhcp: form.checked("dhcp"),
    ranges: readList(form, "ranges"),
    reserved: readList(form, "reserved"),
    blocked: readList(form, "blocked"),
    macs: readPairs(form, "macs"),
    providerRules: providerRules.rules.length ? providerRules : undefined,
  };
}

/**
 * @param {FormValues} form
 * @param {Api.Network} held
 * @param {boolean} isRouted
 */
function update(form, held, isRouted) {
  const { name } = held;
  /** @type {(network: Api.Network) => Api.Network} */
  const withRanges = (network) => ({ ...network, ranges: rangesOf(network) });
  return saveEdits(form, {
    opened: withRanges(held),
    read: (form) => readNetwork(form, isRouted),
    load: () => api("GetNetwork", { name }).then(withRanges),
    nested: ["routing", "nat"],
    store({ changed, updateMask, etag }) {
      const bounds = changed.ranges ? ",firstAddress,lastAddress,ipv6FirstAddress,ipv6LastAddress" : "";
      return api("UpdateNetwork", { network: { name, ...changed }, updateMask: updateMask + bounds, etag });
    },
  });
}
