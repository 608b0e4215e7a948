// @ts-check
// The results of the search field: domains, tenants and nodes.

import { html, Name, PageHeader, short, Table, useApi } from "../ui/kit.js";
import { DomainList } from "./domains.js";
import { matches } from "./parts/filters.js";
import { SLOW_MS, Titled, useNodes } from "./parts/pickers.js";

const SHOWN_MAX = 5;

/** @param {import("../ui/kit.js").PageProps} props */
export function SearchPage({ query }) {
  const search = (query.get("q") ?? "").trim();
  const nodes = useNodes().data?.filter((node) => matches(search, short(node.name), node.address));
  const tenants = useApi("ListTenants", { search, pageSize: SHOWN_MAX + 1 }, SLOW_MS).data?.tenants;
  /**
   * @template {object} T
   * @param {string} label
   * @param {T[] | undefined} found
   * @param {import("../ui/kit.js").Column<T>[]} columns
   */
  function section(label, found, columns) {
    if (!found?.length) return null;
    const all = `#/${label.toLowerCase()}?${new URLSearchParams({ q: search })}`;
    const rows = () => found.slice(0, SHOWN_MAX);
    return html`<h2>${label}</h2>
      ${Table({ label, from: { data: found }, rows, columns, empty: { title: "No matches" } })}
      ${found.length > SHOWN_MAX && html`<a href=${all}>All matching ${label.toLowerCase()}</a>`}`;
  }
  return html`${PageHeader({ title: `Search for “${search}”` })}
    ${section("Tenants", tenants, [
      { title: "Tenant", cell: Titled },
      { title: "Billing ID", cell: (tenant) => tenant.externalId },
    ])}
    ${section("Nodes", nodes, [
      { title: "Node", cell: (node) => html`<${Name} of=${node.name} />` },
      { title: "Address", cell: (node) => node.address },
    ])}
    <h2>Domains</h2>
    ${DomainList({ query, fixed: { q: search } })}`;
}
