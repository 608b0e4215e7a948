// @ts-check
// A customer's private networks.

import { track } from "../server/activity.js";
import { ServerLink, serverName } from "../server/model.js";
import {
  api,
  Button,
  Checkbox,
  confirmLoss,
  html,
  Menu,
  notify,
  openForm,
  PageHeader,
  Select,
  Table,
  TextArea,
  TextField,
  useAll,
} from "../ui/kit.js";
import { NameField, ownName, ServerField } from "./fields.js";
import { displayName, useNamed } from "./resources.js";

export function Networks() {
  const named = useNamed("networks");
  const servers = useAll("ListDomains", "domains", {}, 15_000).data ?? [];
  /** @param {Api.Network} network */
  const membersOf = ({ name }) => servers.filter(({ spec }) => spec?.interfaces?.some((nic) => nic.network === name));
  /** @param {Api.Network} network */
  function actions(network) {
    const members = membersOf(network);
    const others = servers.filter((server) => !members.includes(server));
    return Menu({
      name: `Actions for ${displayName(network)}`,
      items: [
        { label: "Connect a server", run: () => connectServer(others, [network]) },
        { label: "Edit routes", run: () => editRoutes(network) },
        { label: "Delete", danger: true, run: () => remove(network) },
      ],
    });
  }
  return html`${PageHeader({
    title: "Private networks",
    subtitle: "Only your servers can join these networks, and their traffic is not counted.",
    actions: Button({ label: "Create network", icon: "plus", tone: "primary", run: create }),
  })}
  ${Table({
    label: "Private networks",
    from: useAll("ListNetworks", "networks", {}),
    rows: (all) => all.map((network) => ({ ...network, metadata: named(network.name).metadata })),
    columns: [
      { title: "Name", cell: (network) => html`<strong>${displayName(network)}</strong>` },
      {
        title: "Subnet",
        cell: ({ subnet, ipv6Subnet }) =>
          html`<div class="mono">${subnet}</div>
            <div class="mono">${ipv6Subnet}</div>`,
      },
      {
        title: "Routes",
        cell: ({ routes }) => routes?.map((route) => html`<div class="mono">${routeLine(route)}</div>`),
      },
      { title: "Encrypted", cell: ({ encrypted }) => (encrypted ? "Yes" : "No") },
      {
        title: "Servers",
        cell: (network) => membersOf(network).map((server, at) => [at > 0 && ", ", ServerLink(server)]),
      },
      { title: "Actions", actions: true, cell: actions },
    ],
    empty: {
      icon: "network",
      title: "No private networks yet",
      text: "Create one to keep a database off the internet, for example.",
    },
  })}`;
}

function create() {
  const hint = "Within 10.0.0.0/8, 172.16.0.0/12 or 192.168.0.0/16. The networks of one server must not overlap.";
  openForm({
    title: "Create a private network",
    confirm: "Create network",
    body: html`${NameField()}${TextField({ label: "Subnet", name: "subnet", value: "10.0.0.0/24", hint })}
    ${Checkbox({ label: "Offer addresses by DHCP", name: "dhcp", checked: true })}`,
    async run(form) {
      const settings = { subnet: form.text("subnet"), dhcp: form.checked("dhcp") };
      await api("CreateNetwork", {
        network: { name: ownName("networks", form), mode: "NETWORK_MODE_PRIVATE", ...settings },
      });
      notify("The network was created.");
    },
  });
}

/** @param {Api.Route} route */
const routeLine = ({ destination, gateway }) => `${destination} via ${gateway}`;

/** @param {Api.Network} network */
function editRoutes(network) {
  const { name, etag, routes = [] } = network;
  openForm({
    title: `Routes of ${displayName(network)}`,
    confirm: "Save",
    body: TextArea({
      label: "Routes",
      name: "routes",
      value: routes.map(routeLine).join("\n"),
      optional: true,
      placeholder: "0.0.0.0/0 via 10.0.0.1",
      hint: "One per line: a subnet, the word via, and the private address of the server that forwards to it.",
    }),
    async run(form) {
      const routes = form.lines("routes").map((line) => {
        const [, destination, gateway] = /^(\S+)\s+via\s+(\S+)$/.exec(line) ?? [];
        if (!gateway) throw new Error(`“${line}” is not of the form SUBNET via ADDRESS.`);
        return { destination, gateway };
      });
      await api("UpdateNetwork", { network: { name, routes }, updateMask: "routes", etag });
      notify("The routes were saved.");
    },
  });
}

/**
 * Asks which of the servers joins which of the networks.
 * @param {Api.Domain[]} servers
 * @param {import("./resources.js").Named[]} networks
 */
export function connectServer(servers, networks) {
  const options = networks.map((network) => ({ value: network.name, label: displayName(network) }));
  openForm({
    title: "Connect a server to a network",
    confirm: "Connect",
    body: html`<div class="fields">
        ${ServerField(servers)}${Select({ label: "Network", name: "network", options })}
      </div>
      <p>
        The server gets another network interface. Configure it in the operating system, with the address on the
        server's Network tab, where you can also disconnect it.
      </p>`,
    async run(form) {
      const request = { name: form.text("server"), interface: { network: form.text("network") } };
      const server = servers.find(({ name }) => name === request.name) ?? {};
      track(await api("AddInterface", request), `${serverName(server)} is connected.`);
    },
  });
}

/** @param {Api.Network} network */
function remove(network) {
  const { name } = network;
  confirmLoss({
    title: `Delete ${displayName(network)}`,
    confirm: "Delete network",
    loses: "The network and its settings will be lost. This is possible only if no server is connected to it.",
    run: () => api("DeleteNetwork", { name }).then(() => notify(`${displayName(network)} was deleted.`)),
  });
}
