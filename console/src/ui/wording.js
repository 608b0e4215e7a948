// @ts-check
// Turns the API's errors into sentences. Customers get them without internal terms.

import { capital, sentence, size } from "../format.js";
import { canOrder, isCustomer, ownId, ownPrefix } from "./identity.js";
import { roundedMoney } from "./money.js";
import { displayNames } from "./names.js";

/** @typedef {Error & { status?: number, details?: { reason?: string }[] }} ApiError */

const BUSY = "Another task is running on this server. Try again when it has finished.";
const UNAVAILABLE = "The service is temporarily unavailable. Try again in a moment.";

/**
 * Replacements for the whole message, by reason (docs/errors.md).
 * @type {Record<string, string | undefined>}
 */
const BY_REASON = {
  BACKUP_DAMAGED: "This backup is damaged. Choose another one, and contact support.",
  BACKUP_IN_USE: "This backup is in use. Try again in a few minutes.",
  BACKUP_NOT_READY: "This backup is incomplete. Choose another one.",
  CANCELLED: "The task was cancelled.",
  ETAG_MISMATCH: "The settings were changed in the meantime. Check them, and try again.",
  FIREWALL_IN_USE: "This firewall still applies to a server. Remove its servers and label selectors first.",
  NETWORK_IN_USE: "Servers are still connected to this network.",
  NO_ADDRESS: "No free address is left in this network.",
  NO_CLOUD_INIT: "This setting cannot be applied to this server from here. Change it in its operating system.",
  NO_GUEST_AGENT: "The server's guest agent does not respond. Install qemu-guest-agent, or allow a restart.",
  NO_POOL: "There is not enough capacity at the moment. Contact support.",
  NO_ROOM: "There is not enough capacity at the moment. Contact support.",
  OPERATION_RUNNING: BUSY,
  RATE_LIMITED: "There were too many requests. Wait a moment, and try again.",
  SAME_NODE: "This server shares its hardware with another server of the placement group. Contact support.",
  SNAPSHOT_IN_USE: "This snapshot is being restored. Try again when that has finished.",
  SNAPSHOT_NOT_READY: "This snapshot is not ready. Wait, or choose another one.",
  START_FAILED: "The server could not start. Its console may show the cause.",
  SUSPENDED: "This server is suspended, so it cannot be changed. Contact support.",
  TERMINATED: "This server is terminated, so it cannot be changed. Contact support.",
  TOO_MANY_DISKS: "This server cannot take another disk. Eject an ISO or a backup first.",
  TOO_MANY_SNAPSHOTS: "This server has the maximum number of snapshots. Delete one first.",
  VOLUME_DETACH_FAILED: "The server did not release the disk. Unmount it, or stop the server, and try again.",
};

/**
 * Replacements for messages that describe the provider's networks or lack a next step. They are then translated.
 * @type {[RegExp, string][]}
 */
const BY_TEXT = [
  [
    /.*expected a network with (IPv[46])$/,
    "$1 addresses are not available here. Choose the other type, or contact support",
  ],
  [
    /.*expected a network without NAT for an IPv4 address$/,
    "only shared IPv4 addresses are available here. Choose IPv6, or contact support",
  ],
  [
    /.*"(\S+)" is not accepted: expected a domain with an interface on the bridge and VLAN of .*/,
    "$1 is not in the network of this address. Choose another server, or contact support",
  ],
  [
    /.*"(\S+)" is not accepted: expected an address on the bridge and VLAN of .*/,
    "$1 is not in the network of this server. Choose another address, or contact support",
  ],
  [
    /.*"(\S+)" is not accepted: expected a domain without a public (IPv[46]) address.*/,
    "$1 already has a public $2 address. Keep that one on its Network tab, and unassign it first",
  ],
  [/^the plan of \S+ limits snapshots to [1-9]\d*$/, "$&. Delete a snapshot first, or choose another plan"],
  [/^the plan of \S+ limits .* to \d+$/, "$&. Choose another plan, or contact support"],
];

/** @type {Record<string, string>} */
const TERMS = {
  "ask the provider to": "ask support to",
  "ask the provider": "contact support",
  "domain name": "domain name",
  "an operation": "a task",
  controller: "service",
  cluster: "service",
  domain: "server",
  guest: "server",
  medium: "ISO",
  node: "host",
  operation: "task",
  tenant: "account",
  volume: "disk",
};

/**
 * The words of field names that people write differently.
 * @type {Record<string, string | undefined>}
 */
const WORDS = { bytes: "size", dns: "DNS", ipv4: "IPv4", ipv6: "IPv6", remotes: "addresses", ssh: "SSH", url: "URL" };

/** One pass, so that no replacement is translated again. */
const PARTS = new RegExp(
  [
    // The API quotes the caller's input.
    /(?<quoted>"(?:[^"\\]|\\.)*"|“[^”]*”)/,
    /(?<code> \((?:[A-Z]+(?:_[A-Z]+)*|--[a-z-]+)\))/,
    /(?<![\w./-])(?<name>(?:domains|snapshots|backups|images|networks|floatingAddresses|tenants|tokens|sshKeys|plans|volumes|sharedFirewalls|operations)\/[\w-]+)/,
    /(?<= is )(?<state>[A-Z]{4,})\b/,
    /(?<= )(?<field>[a-z\d]+(?:_[a-z\d]+)+)(?![\w/@-]|\.\w)/,
    // Not within a host name, a URL or an address.
    new RegExp(`(?<![\\w./@-])(?<term>${Object.keys(TERMS).join("|")})(?<plural>s?)(?![\\w/@-]|\\.\\w)`),
  ]
    .map((part) => part.source)
    .join("|"),
  "g",
);

/** @param {string} field Such as `ssh_authorized_keys`. */
const inWords = (field) =>
  field
    .split("_")
    .map((word) => WORDS[word] ?? word)
    .join(" ");

/** @param {Record<string, string | undefined>} part */
function translatePart({ quoted, name, state, field, term, plural }) {
  const known = displayNames.get(name ?? quoted?.slice(1, -1) ?? "");
  if (known) return `“${known}”`;
  if (quoted) return quoted.replace(new RegExp(`^"(\\w+/)?${ownPrefix()}`), '"');
  if (name) return `“${ownId(name)}”`;
  if (field) return inWords(field);
  if (term === "volume" && canOrder()) return term + plural;
  if (term) return TERMS[term] + plural;
  return state?.toLowerCase() ?? "";
}

/** @param {string} original */
function translate(original) {
  const [pattern, replacement] = BY_TEXT.find(([pattern]) => pattern.test(original)) ?? [];
  const reworded = pattern && replacement ? original.replace(pattern, replacement) : original;
  const message = reworded.replace(/(?<=^the account would cost )[\d.]+/, (amount) => roundedMoney(amount));
  // A field's path, such as `ssh_key.public_key: `, becomes its last part in words.
  const [path = "", field = ""] = message.match(/^(?:[a-z_]+(?:\[\d+\])?\.)*([a-z_\d]+)(?:\[\d+\])?: /) ?? [];
  const rule = path.match(/rules\[(\d+)\]/)?.[1];
  const label = field && `${rule ? `rule ${Number(rule) + 1}, ` : ""}${inWords(field)}: `;
  const text = (label + message.slice(path.length)).replace(PARTS, (...match) => translatePart(match.at(-1)));
  return capital(text) + (/[.?!]$/.test(text) ? "" : ".");
}

/** @type {Record<string, string | undefined>} */
const QUOTAS = { domains: "servers", vcpus: "vCPUs", memory_bytes: "memory", disk_bytes: "disk space" };

/**
 * Rewords a full quota or a duplicate name. A tenant receives their details only in the message.
 * @param {string} message
 */
function orderingMessage(message) {
  const name = message.match(/^\S+ with the name (".*") already exists$/)?.[1];
  if (name) return `The name ${name} is already in use. Choose another one.`;
  const [, field, ...amounts] = message.match(/^quota\.(\w+) of \S+ is (\d+): (\d+) in use\D+(\d+) more$/) ?? [];
  if (!field) return undefined;
  const [allowed, used, needed] = field.endsWith("_bytes") ? amounts.map(size) : amounts;
  const problem = `Your quota for ${QUOTAS[field] ?? inWords(field)} is ${allowed}. You use ${used}, and this needs ${needed} more.`;
  return `${problem} Delete something, or ask support to raise the quota.`;
}

/** @param {ApiError} error */
export const reasonOf = ({ details }) => details?.find((detail) => detail.reason)?.reason ?? "";

/**
 * The text to show for a failed call or operation.
 * @param {unknown} thrown
 */
export function messageOf(thrown) {
  /** @type {ApiError} */
  const error = thrown instanceof Error ? thrown : new Error(String(thrown));
  const { message, status } = error;
  if (!isCustomer()) return sentence(message);
  if (status === 0) return UNAVAILABLE;
  const known = BY_REASON[reasonOf(error)] ?? (canOrder() && orderingMessage(message));
  if (known) return known;
  // Customers never receive the cause of a failed operation.
  return message === "ask the provider for details" ? "The task failed. Contact support." : translate(message);
}

/** @param {Api.OperationError} error */
export const operationError = ({ message, reason }) => Object.assign(new Error(message), { details: [{ reason }] });
