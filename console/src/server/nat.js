// @ts-check
// A server that shares its IPv4 address: how to connect to it, and its port forwards.

import { api, Button, Card, Copy, html, notify, NumberField, openForm, Select, Table } from "../ui/kit.js";
import { can } from "./model.js";

const PROTOCOLS = ["TCP", "UDP"].map((value) => ({ value, label: value }));

/** @param {Api.PortForward} forward */
const protocolOf = ({ udp }) => (udp ? "UDP" : "TCP");

/**
 * The address that identifies a server. A shared one includes the port for SSH.
 * @param {Api.Domain} domain
 */
export const mainAddress = ({ nat, addresses }) => (nat ? `${nat.address}:${nat.firstPort}` : addresses?.[0]);

/**
 * @param {Api.Domain} domain
 * @param {string} [user]
 */
export const sshCommand = ({ nat, addresses }, user) =>
  nat ? `ssh -p ${nat.firstPort} ${user}@${nat.address}` : `ssh ${user}@${addresses?.[0]}`;

/**
 * Rows for the overview.
 * @param {Api.Domain} domain
 */
export const natDetails = ({ nat, spec }) =>
  nat && {
    "Shared IPv4": Copy(nat.address),
    Ports: `${nat.firstPort} to ${nat.lastPort}`,
    [spec?.guestSystem === "GUEST_SYSTEM_WINDOWS" ? "Remote Desktop port" : "SSH port"]: Copy(String(nat.firstPort)),
  };

/** @param {Api.Domain} domain */
export function PortForwards(domain) {
  const { nat, portForwards = [] } = domain;
  if (!nat) return null;
  const mayChange = can(domain, "UpdatePortForwards");
  return Card({
    title: "Port forwards",
    text: `This server has the ports ${nat.firstPort} to ${nat.lastPort} of the shared address ${nat.address}. IPv6 needs no forwards.`,
    actions: mayChange && Button({ label: "Add forward", run: () => add(domain) }),
    children: Table({
      label: "Port forwards",
      from: { data: portForwards },
      rows: (all) => all,
      key: (forward) => `${protocolOf(forward)}/${forward.publicPort}`,
      columns: [
        { title: "Connect to", cell: (forward) => Copy(`${nat.address}:${forward.publicPort}`) },
        { title: "Protocol", cell: protocolOf },
        { title: "Server port", cell: (forward) => forward.guestPort },
        mayChange && { title: "Actions", actions: true, cell: (forward) => RemoveButton(domain, forward) },
      ],
      empty: { title: "No port is forwarded" },
    }),
  });
}

/** @param {Api.Domain} domain */
function add({ name, nat = {} }) {
  openForm({
    title: "Add a port forward",
    confirm: "Add forward",
    body: [
      Select({ label: "Protocol", name: "protocol", options: PROTOCOLS }),
      NumberField({
        label: "Server port",
        name: "guestPort",
        min: 1,
        max: 65535,
        hint: "The port on which your program listens, such as 80. Firewall rules name this port too.",
      }),
      NumberField({
        label: "Public port",
        name: "publicPort",
        min: nat.firstPort,
        max: nat.lastPort,
        optional: true,
        hint: `From ${nat.firstPort} to ${nat.lastPort}. If empty, the lowest free one.`,
      }),
    ],
    async run(form) {
      const [guestPort, publicPort] = [form.number("guestPort"), form.number("publicPort")];
      const udp = form.text("protocol") === "UDP";
      const { added } = await api("UpdatePortForwards", { name, add: [{ guestPort, publicPort, udp }] });
      notify(`${nat.address}:${added?.[0].publicPort} now leads to port ${guestPort}.`);
    },
  });
}

/**
 * @param {Api.Domain} domain
 * @param {Api.PortForward} forward
 */
function RemoveButton({ name, nat, spec }, forward) {
  const isFirst = (/** @type {Api.PortForward} */ one) => !one.udp && one.publicPort === nat?.firstPort;
  if (isFirst(forward) && !spec?.portForwards?.some(isFirst)) return html`<span class="muted">Default</span>`;
  const title = `Remove the forward of ${protocolOf(forward)} port ${forward.publicPort}`;
  const ask = () =>
    openForm({
      title,
      confirm: "Remove",
      danger: true,
      body: html`<p>Its open connections end.</p>`,
      run: () => api("UpdatePortForwards", { name, remove: [forward] }).then(() => notify("The forward was removed.")),
    });
  return Button({ label: "Remove", name: title, run: ask });
}
