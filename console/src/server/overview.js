// @ts-check
// The first tab of a server: its addresses, configuration, traffic and last hour.

import { labelsOf } from "../account/resources.js";
import {
  Card,
  Code,
  Copy,
  Details,
  duration,
  html,
  Icon,
  isCustomer,
  Loaded,
  may,
  Meter,
  number,
  ownId,
  plural,
  size,
  useApi,
} from "../ui/kit.js";
import { Charts } from "./graphs.js";
import { bitRate, dataDisks, dateOf, isPrivate, pageOf, planOf, titleOf } from "./model.js";
import { natDetails, sshCommand } from "./nat.js";

const SLOW_MS = 60_000;

/** @param {import("./model.js").TabProps} props */
export function Overview({ domain }) {
  const { name, spec, usage, metadata } = domain;
  const protections = [metadata?.deleteProtection && "deletion", metadata?.reinstallProtection && "reinstallation"];
  const imageName = dataDisks(domain)[0]?.image;
  const image = useApi("GetImage", imageName && may("GetImage") ? { name: imageName } : null, SLOW_MS).data;
  const configuration = Details({
    Plan: planOf(domain),
    System: image ? titleOf(image) : ownId(imageName),
    Processor: plural(spec?.vcpus, "vCPU"),
    Memory: size(spec?.memoryBytes),
    Disk: dataDisks(domain)
      .map((disk) => size(disk.sizeBytes))
      .join(" + "),
    Location: spec?.location && html`<${Location} name=${spec.location} />`,
    Uptime: usage?.uptime && duration(Math.max(1, parseFloat(usage.uptime))),
    Created: dateOf(domain.createTime),
    "Protected against": protections.filter(Boolean).join(" and "),
    [isCustomer() ? "Labels" : "Tenant's labels"]: labelsOf(domain).join(", "),
  });
  const graphs = html`<div class="section-header">
      <h2>Last hour</h2>
      <a href=${pageOf(name, "graphs")}>All graphs</a>
    </div>
    ${Charts({ domain, range: "METRICS_RANGE_HOUR", only: ["CPU", "Network"] })}`;
  return html`<div class="cards">
      ${Connect(domain, domain.rescueImage || spec?.rootLogin ? "root" : image?.details?.defaultUser)}${Card({ title: "Configuration", children: configuration })}
    </div>
    <${Traffic} domain=${domain} />
    ${may("GetMetrics") && graphs}`;
}

/** @param {{ name: string }} props */
function Location({ name }) {
  const locations = useApi("ListLocations", {}, SLOW_MS).data?.locations;
  return locations?.find((location) => location.name === name)?.displayName ?? ownId(name);
}

/**
 * @param {Api.Domain} domain
 * @param {string} [user] Without it, no SSH command is offered: most cloud images reject root.
 */
function Connect(domain, user = "") {
  const { name, addresses = [], floatingAddresses = [], spec } = domain;
  const inPrivate = spec?.interfaces?.flatMap((nic) => (isPrivate(domain, nic) && nic.addresses) || []) ?? [];
  const inPublic = addresses.filter((address) => ![...inPrivate, domain.nat?.privateAddress].includes(address));
  /** @param {string[]} list */
  const lines = (list) => list.length > 0 && list.map((address) => html`<div>${Copy(address)}</div>`);
  const hasSsh = addresses.length > 0 && spec?.guestSystem !== "GUEST_SYSTEM_WINDOWS";
  // The image's author chooses this name, and the command will be pasted into a shell.
  const hasUser = /^\w[\w.-]*$/.test(user);
  const question = isCustomer() ? "Why can't I reach my server?" : "Why is this server unreachable?";
  return Card({
    title: "Connect",
    children: html`${Details({
        ...natDetails(domain),
        IPv4: lines(inPublic.filter((address) => !address.includes(":"))),
        IPv6: lines(inPublic.filter((address) => address.includes(":"))),
        Floating: lines(floatingAddresses),
        Private: lines(inPrivate),
        "Host name": spec?.cloudInit?.hostName,
      })}
      ${!addresses.length && html`<p class="muted">No IP address is assigned to this server.</p>`}
      ${hasSsh && hasUser && Code(sshCommand(domain, user))}
      <div class="buttons">
        ${may("AttachConsole") && html`<a class="button" href=${pageOf(name, "console")}>${Icon("terminal")}Open console</a>`}
        ${may("GetDiagnosis") && html`<a class="button" href=${pageOf(name, "diagnosis")}>${Icon("help")}${question}</a>`}
      </div>`,
  });
}

/** @param {{ domain: Api.Domain }} props */
function Traffic({ domain }) {
  const from = useApi("GetUsage", { name: domain.name, hours: 1 }, SLOW_MS);
  const bandwidth = number(domain.contract?.bitsPerSecond);
  /** @param {Api.GetUsageResponse} usage */
  function show({ month: { trafficBytes: used, trafficLimitBytes: total, trafficResetTime } = {} }) {
    const text = total ? `${size(used)} of ${size(total)}` : `${size(used)}, no limit`;
    const notes = [
      trafficResetTime && `Resets on ${dateOf(trafficResetTime)}`,
      bandwidth && `Up to ${bitRate(bandwidth)}`,
    ];
    return html`${Meter({ label: "Used in this period", used, total, text })}
      <small>${notes.filter(Boolean).join(" · ")}</small>`;
  }
  return Card({ title: "Traffic", children: Loaded({ from, children: show }) });
}
