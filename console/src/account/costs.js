// @ts-check
// A tenant's monthly statements, for the customer and for staff.

import { useState } from "preact/hooks";
import { Card, component, describePrice, Details, html, isCustomer, Loaded, me, Meter, money } from "../ui/kit.js";
import { ownId, PageHeader, percentOf, roundedMoney, Select, short, Table, useApi } from "../ui/kit.js";
import { SLOW_MS } from "./resources.js";

/** The current month and the three before it (price.proto). */
const MONTHS_KEPT = 4;

/**
 * The name of each item, and its unit.
 * @type {Partial<Record<Api.ChargeItem, [string, string?]>>}
 */
const ITEMS = {
  CHARGE_ITEM_PLAN: ["Plan"],
  CHARGE_ITEM_VOLUME: ["Storage", "GiB"],
  CHARGE_ITEM_IPV4_ADDRESS: ["IPv4 address"],
  CHARGE_ITEM_IPV6_ADDRESS: ["IPv6 address"],
  CHARGE_ITEM_SNAPSHOT: ["Snapshot or image", "GiB"],
  CHARGE_ITEM_BACKUP: ["Backup", "GiB"],
  CHARGE_ITEM_MEMORY: ["Extra memory", "GiB"],
  CHARGE_ITEM_TRAFFIC: ["Extra traffic", "GiB"],
  CHARGE_ITEM_SCHEDULED_BACKUPS: ["Scheduled backups"],
};

export const ownTenant = () => `tenants/${me().token?.tenant}`;

export function Costs() {
  const from = useApi("GetStatement", { tenant: ownTenant() }, SLOW_MS);
  return html`${PageHeader({ title: "Costs", subtitle: "By calendar month in UTC, before any tax. This is not an invoice." })}
  ${Loaded({ from, children: (current) => Statements({ current }) })}`;
}

export const Statements = component((/** @type {{ current: Api.Statement }} */ { current }) => {
  const [month, onChange] = useState(current.month);
  const isCurrent = month === current.month;
  const earlier = useApi("GetStatement", isCurrent ? null : { tenant: current.tenant, month }, SLOW_MS);
  return Card({
    title: "Statement",
    actions: Select({ label: "Month", name: "month", value: month, options: monthsUpTo(current.month), onChange }),
    children: Loaded({ from: isCurrent ? { data: current } : earlier, children: Statement }),
  });
});

/** The controller's month counts, because the browser's clock or time zone may differ. */
function monthsUpTo(current = "") {
  const [year, month] = current.split("-").map(Number);
  return Array.from({ length: MONTHS_KEPT }, (_, back) => {
    const first = new Date(Date.UTC(year, month - 1 - back));
    const label = first.toLocaleDateString("en", { month: "long", year: "numeric", timeZone: "UTC" });
    return { value: first.toISOString().slice(0, 7), label };
  });
}

/**
 * @param {Api.Statement} statement
 * @param {string} label
 */
export function SpendingLimit({ forecast, wholeMonthCost, spendingLimit, currency }, label) {
  if (!spendingLimit) return null;
  /**
   * @param {string} label
   * @param {string} [amount]
   */
  function meter(label, amount) {
    const text = `${roundedMoney(amount, currency)} of the spending limit of ${money(spendingLimit, currency)}`;
    return Meter({ label, used: percentOf(amount, spendingLimit), total: 100, text });
  }
  return html`${meter(label, forecast)} ${wholeMonthCost && meter("A whole month of what exists now", wholeMonthCost)}
    <small>An order is refused if it would take either amount above the limit.</small>`;
}

/** @param {Api.Statement} statement */
function Statement(statement) {
  const { complete, currency, total, orderedTotal, forecast, spendingLimit, lines } = statement;
  const hasSold = lines?.some((line) => line.soldByProvider);
  const ordered = isCustomer() ? "Ordered here" : "Ordered by the tenant";
  const note = "Servers that were sold separately count towards neither the forecast nor the spending limit.";
  return [
    Details({
      [complete ? "Total" : "This month so far"]: html`<strong>${roundedMoney(total, currency)}</strong>`,
      [ordered]: hasSold && roundedMoney(orderedTotal, currency),
      Forecast: !complete && roundedMoney(forecast, currency),
      "Spending limit": !complete && (spendingLimit ? money(spendingLimit, currency) : "None"),
    }),
    !complete && SpendingLimit(statement, "At the end of the month, if nothing changes"),
    !complete && hasSold && html`<small>${note}</small>`,
    Table({
      label: "Charges",
      from: { data: statement },
      rows: ({ lines }) => lines,
      columns: [
        { title: "Name", cell: NameCell },
        { title: "Item", cell: (line) => ItemCell(line, currency) },
        { title: "Dates (UTC)", cell: DatesCell },
        { title: "Hours", numeric: true, cell: ({ hours }) => hours },
        { title: "Amount", numeric: true, cell: ({ amount }) => money(amount, currency) },
      ],
      empty: { icon: "chart", title: "No charges in this month" },
    }),
  ];
}

/** @param {Api.StatementLine} line */
const NameCell = ({ displayName, resource, soldByProvider, location }) =>
  html`<strong class="wrap">${displayName || ownId(resource)}</strong><small>${!isCustomer() && resource}</small>
    <small>${location && short(location)}</small><small>${soldByProvider && "Sold separately"}</small>`;

/** @param {Api.StatementLine} line */
function DatesCell({ startTime, endTime, correctedMonth }) {
  const [start, end] = [startTime, endTime].map((time) => time?.slice(0, 16).replace("T", " "));
  const correction = correctedMonth && `Corrects ${correctedMonth}`;
  return html`${start}<small>${end !== start && `to ${end}`}</small><small>${correction}</small>`;
}

/**
 * @param {Api.StatementLine} line
 * @param {string} [currency]
 */
function ItemCell({ item, plan, quantity, price, reason }, currency) {
  if (item === "CHARGE_ITEM_CREDIT") return html`Credit<small class="wrap">${reason}</small>`;
  const [name, unit] = (item && ITEMS[item]) ?? ["Other"];
  const detail = plan ? ownId(plan) : `${quantity || 0} ${unit ?? ""}`;
  const rate = item === "CHARGE_ITEM_TRAFFIC" ? money(price?.monthly, currency) : describePrice(price, currency);
  return html`${name}: ${detail}<small>${unit && `Each ${unit}: `}${rate}</small>`;
}
