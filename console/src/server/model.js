// @ts-check
// Facts about a server (a domain of the API) that several pages need.

import { canOrder, html, isCustomer, may, me, number, ownId, plural, short, size, Status, useAll } from "../ui/kit.js";
import { word } from "../ui/kit.js";

/** @typedef {{ domain: Api.Domain, query: URLSearchParams }} TabProps */

/**
 * The states that have another name for customers, who do not notice a live migration.
 * @type {Record<string, string | undefined>}
 */
const CUSTOMER_STATES = { pending: "creating", migrating: "running", lost: "unreachable", saved: "hibernated" };

/** @param {Api.Domain} domain */
export const isAtRest = ({ state }) => ["stopped", "failed", "saved"].includes(word(state));

/** @param {Api.Domain} domain */
export const isOutOfService = ({ contract }) => Boolean(contract?.suspension || contract?.terminateTime);

/**
 * Whether the caller may make a call on this server. A suspended or terminated server is read-only for customers.
 * @param {Api.Domain} domain
 * @param {Api.Method} method
 */
export const can = (domain, method) => may(method) && !(isCustomer() && isOutOfService(domain));

/**
 * @param {string | undefined} name `domains/{id}`.
 * @param {string} [tab]
 */
export const pageOf = (name, tab) => `#/servers/${short(name)}${tab ? `/${tab}` : ""}`;

/**
 * Customers see the name that they chose. Staff see the id, which is unique in the cluster.
 * @param {Api.Domain} domain
 */
export const serverName = ({ name, metadata }) =>
  (isCustomer() && metadata?.displayName) || (canOrder() ? ownId(name) : short(name));

/** @param {Api.Domain} domain */
export const ServerLink = (domain) => html`<a class="wrap" href=${pageOf(domain.name)}>${serverName(domain)}</a>`;

/** @param {Api.Domain} domain */
export function Badges({ state, contract, rescueImage }) {
  const standing = (contract?.terminateTime && "terminated") || (contract?.suspension && "suspended");
  const power = (isCustomer() && CUSTOMER_STATES[word(state)]) || word(state);
  return html`${Status(standing || power)} ${contract?.isolation && Status("isolated")}
  ${rescueImage && Status("rescue")}`;
}

/** @param {Api.Domain} domain */
export const planOf = ({ planDisplayName, contract }) => planDisplayName || ownId(contract?.plan);

/** @param {Api.Disk} disk */
export const isBackupDisk = ({ volume, readOnly }) => Boolean(readOnly && volume?.endsWith("-backup"));

/**
 * The disks that hold the customer's data.
 * @param {Api.Domain} domain
 */
export const dataDisks = ({ spec }) =>
  spec?.disks?.filter((disk) => !disk.uefiVariables && !disk.cdrom && !isBackupDisk(disk)) ?? [];

/** @param {Api.Domain} domain */
export const diskBytes = (domain) => dataDisks(domain).reduce((sum, disk) => sum + number(disk.sizeBytes), 0);

/** @param {Api.Domain} domain */
export const sizeOf = (domain) =>
  [
    plural(domain.spec?.vcpus, "vCPU"),
    size(domain.spec?.memoryBytes),
    diskBytes(domain) > 0 && `${size(diskBytes(domain))} disk`,
  ]
    .flatMap((part) => (part ? part.replaceAll(" ", "\u00a0") : []))
    .join(" · ");

/**
 * The id of the server's tenant.
 * @param {Api.Domain} domain
 */
export const tenantOf = ({ spec }) => me().token?.tenant ?? spec?.labels?.tenant;

/**
 * Whether an interface is in a private network. `own` has those that the provider created for the customer.
 * @param {Api.Domain} domain
 * @param {Api.NetworkInterface} nic
 * @param {Api.Network[] | null} [own]
 */
export const isPrivate = (domain, { network }, own) =>
  Boolean(network?.startsWith(`networks/${tenantOf(domain)}--`) || own?.some(({ name }) => name === network));

/** @param {Api.Image} image */
export const titleOf = ({ details, stableName, name }) => details?.title || ownId(stableName || name);

/** @param {Api.Image} image */
export const diskNeeded = ({ sizeBytes, details }) => Math.max(number(sizeBytes), number(details?.diskBytesMin));

/**
 * The ISOs or the disk images that a server can use, by title. Staff also list those of other tenants and old versions.
 * @param {Api.Domain} domain
 * @param {"iso" | "disk"} kind
 */
export function useImages(domain, kind) {
  const { data, error } = useAll("ListImages", "images", {}, 30_000);
  /** @param {Api.Image} image */
  const isOffered = ({ retired, creating, hidden, owner, catalogEntry, stableName }) =>
    !retired && !creating && (owner ? short(owner) === tenantOf(domain) : !hidden && !(catalogEntry && !stableName));
  const images = data?.filter((image) => isOffered(image) && (image.kind === "IMAGE_KIND_ISO") === (kind === "iso"));
  return { error, data: images?.sort((a, b) => titleOf(a).localeCompare(titleOf(b), "en", { numeric: true })) };
}

/** @param {string} [timestamp] */
export const dateOf = (timestamp = "") => new Date(timestamp).toLocaleDateString([], { dateStyle: "medium" });

/** @param {string} [timestamp] */
export const minuteOf = (timestamp = "") =>
  new Date(timestamp).toLocaleString([], { dateStyle: "medium", timeStyle: "short" });

/** @param {number} bitsPerSecond */
export function bitRate(bitsPerSecond) {
  const power = Math.min(3, Math.floor(Math.log10(Math.max(1, bitsPerSecond)) / 3));
  return `${+(bitsPerSecond / 1000 ** power).toFixed(1)} ${["bit/s", "kbit/s", "Mbit/s", "Gbit/s"][power]}`;
}
