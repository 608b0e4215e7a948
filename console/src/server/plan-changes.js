// @ts-check
// The old and new values in the preview of a plan change.

import { describePrice, Details, html, money, number, size } from "../ui/kit.js";
import { bitRate } from "./model.js";

/** @type {Record<string, string | undefined>} */
const FIELD_NAMES = {
  name: "plan",
  vcpus: "vCPUs",
  memory_bytes: "memory",
  disk_bytes: "disk",
  bits_per_second: "bandwidth",
  traffic_bytes: "traffic allowance",
  cpu_cap_percent: "CPU cap",
  cpu_credits: "CPU credits",
  paravirtual: "use of paravirtual nodes",
  ipv4_addresses: "IPv4 addresses",
  "price.hourly": "price per hour",
  "price.monthly": "price per month",
  "backup_price.hourly": "price of backups per hour",
  "backup_price.monthly": "price of backups per month",
};

export const fieldName = (field = "") => FIELD_NAMES[field] ?? field.replaceAll(/[._]/g, " ");

function describeValue(field = "", value = "", currency = "") {
  if (!value) return "none";
  if (field.includes("price.")) return money(value, currency);
  if (/(traffic_bytes|_per_second|cap_percent)$/.test(field) && value === "0") return "unlimited";
  if (field.endsWith("bits_per_second")) return bitRate(number(value));
  return field.endsWith("_bytes") ? size(value) : value.replace(/^plans\//, "");
}

/** @param {Api.ChangePlanResponse} preview */
export function PlanChanges({ changes = [], currency, priceAwaitsSize }) {
  const rows = changes.map(({ field, oldValue, newValue }) => [
    fieldName(field).replace(/^(?!vCPU)./, (first) => first.toUpperCase()),
    [oldValue, newValue].map((value) => describeValue(field, value, currency)).join(" → "),
  ]);
  const note = priceAwaitsSize && html`<p>The new price applies once the server has the new size.</p>`;
  return html`${Details(Object.fromEntries(rows))}${note}`;
}

/**
 * What happens to the scheduled backups, if they end or cost another price.
 * @param {Api.ChangePlanResponse} preview
 */
export function backupWarning({ changes = [], backupPrice, currency }) {
  if (changes.some(({ field, newValue }) => field === "backup.interval" && !newValue)) {
    return "Scheduled backups will end.";
  }
  const isRepriced = changes.some(({ field, newValue }) => field?.startsWith("backup_price.") && newValue);
  return isRepriced && `Scheduled backups will cost ${describePrice(backupPrice, currency)}.`;
}
