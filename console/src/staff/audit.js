// @ts-check
// The audit log, newest entry first.

import { Button, html, Name, PageHeader, short, Status, Table, time, usePaged } from "../ui/kit.js";
import { FilterBar, TextFilter, useFilters } from "./parts/filters.js";
import { labelOf } from "./parts/forms.js";
import { SLOW_MS } from "./parts/pickers.js";
import { count } from "./parts/quantity.js";
import { ROLES } from "./tokens.js";

/** @param {Api.AuditEntry} entry */
function Caller({ person, token, role, tenant }) {
  const anonymous = role === "ROLE_ADMINISTRATOR" ? "Admin\u00a0token" : tenant ? "Sign-on link" : "Not signed in";
  const name = token === "a console link" ? "Sign-on link" : short(token);
  const facts = [labelOf(ROLES, role), tenant].filter(Boolean).join(" · ");
  return html`<span class="strong">${person || name || anonymous}</span><small class="below">${facts}</small>`;
}

/** @param {string} address The client's, and after "via" that of the controller or proxy that forwarded the call. */
function AddressOf(address) {
  const [client, ...rest] = address.split(" ");
  return html`${client}<small class="below">${rest.join("\u00a0")}</small>`;
}

/** @param {Api.AuditEntry} entry */
function Call({ method, count: calls = 1, target = "" }) {
  const hasPage = /^(domains|nodes)\/[\w-]+$/.test(target);
  return html`${method === "*" ? "Further rejected calls" : method}${calls > 1 && ` × ${count(calls)}`}
    <small class="below long">${hasPage ? Name({ of: target }) : target}</small>`;
}

/** @param {Api.AuditEntry} entry */
const Outcome = ({ outcome }) =>
  outcome === "OK"
    ? Status("succeeded")
    : html`${Status("refused", "bad")}<small class="below mono">${outcome}</small>`;

/** @param {import("../ui/kit.js").PageProps} props */
export function AuditPage({ query }) {
  const filters = useFilters(query);
  const log = usePaged("ListAudit", { newestFirst: true, search: filters.get("q") }, 50, SLOW_MS);
  const older = log.pager.next && Button({ label: "Search older entries", run: log.pager.next });
  return html`${PageHeader({ title: "Audit log", subtitle: "Every change and every rejected call, newest first." })}
  ${FilterBar(
    filters,
    TextFilter({ filters, name: "q", label: "Find entries", placeholder: "Person, token, call, target or address" }),
  )}
  ${Table({
    label: "Audit log",
    from: log,
    pager: log.pager,
    rows: (data) => data.entries,
    columns: [
      { title: "Time", cell: (entry) => html`<time datetime=${entry.time}>${time(entry.time)}</time>` },
      { title: "Caller", cell: Caller },
      { title: "From", cell: ({ address = "" }) => AddressOf(address) },
      { title: "Call and target", cell: Call },
      { title: "Outcome", cell: Outcome },
    ],
    empty: older
      ? { title: "No matches in this part of the log", action: older }
      : { icon: "list", title: filters.isActive ? "No matches" : "No entries yet" },
  })}`;
}
