// @ts-check
// The list of domains. The controller filters, sorts and pages it.

import { mainAddress } from "../server/nat.js";
import { Ago, Button, capital, component, html, may, Name, PageHeader, plural, short, size } from "../ui/kit.js";
import { stateOf, Status, Table, useApi, word } from "../ui/kit.js";
import { createDomain } from "./domain-create.js";
import { BulkActions, mayActInBulk } from "./domain-bulk.js";
import { SelectionBar, useSelection } from "./parts/bulk.js";
import { ChoiceFilter, FilterBar, NO_MATCHES, orderOf, TextFilter, useFilters } from "./parts/filters.js";
import { CreateLink } from "./parts/forms.js";
import { Link, nameOf, titleOf, useLocations, usePlans } from "./parts/pickers.js";

/** @typedef {import("./parts/filters.js").Filters} Filters */
/** @typedef {{ tenant?: string, node?: string, q?: string }} Fixed Filters that the page sets, and the user cannot. */

const PAGE_SIZE = 50;
/** A sorted request visits every domain. */
const REFRESH_MS = 15_000;

/** @type {Api.DomainState[]} */
const STATES = [
  "DOMAIN_STATE_RUNNING",
  "DOMAIN_STATE_STOPPED",
  "DOMAIN_STATE_FAILED",
  "DOMAIN_STATE_LOST",
  "DOMAIN_STATE_PENDING",
  "DOMAIN_STATE_STARTING",
  "DOMAIN_STATE_STOPPING",
  "DOMAIN_STATE_MIGRATING",
  "DOMAIN_STATE_SAVED",
  "DOMAIN_STATE_DELETING",
];

/** @param {import("../ui/kit.js").PageProps} props */
export function DomainsPage({ query }) {
  const actions = [
    may("CreateDomain") && Button({ label: "Create domain", run: createDomain }),
    may("OrderDomain") && CreateLink("Order VPS", "order"),
  ];
  return html`${PageHeader({ title: "Domains", actions })}${DomainList({ query })}`;
}

export const DomainList = component(
  (/** @type {{ query: URLSearchParams, fixed?: Fixed }} */ { query, fixed = {} }) => {
    const filters = useFilters(query);
    const order = orderOf(filters, "name");
    const tenant = fixed.tenant ?? short(filters.get("tenant").toLowerCase());
    const request = {
      search: fixed.q ?? filters.get("q"),
      states: STATES.filter((state) => word(state) === filters.get("state")),
      standing: filters.get("standing"),
      plan: nameOf("plans", filters.get("plan")),
      location: nameOf("locations", filters.get("location")),
      node: nameOf("nodes", fixed.node ?? short(filters.get("node").toLowerCase())),
      labels: tenant ? [`tenant=${tenant}`] : [],
    };
    // The address holds the tokens of the pages so far, so that Back from a domain returns to the same page.
    const tokens = filters.get("page").split(" ").filter(Boolean);
    const paging = { orderBy: order.by, pageSize: PAGE_SIZE, pageToken: tokens.at(-1) };
    const domains = useApi("ListDomains", { ...request, ...paging }, REFRESH_MS);
    const turn = (/** @type {string[]} */ to) => () => filters.set({ page: to.join(" ") });
    const nextToken = domains.data?.nextPageToken;
    const selection = useSelection(JSON.stringify(request));
    const total = domains.data?.totalSize;
    return html`${fixed.q === undefined && DomainFilters({ filters, fixed })}
    ${SelectionBar(total ? plural(total, "domain") : "", selection, BulkActions(selection))}
    ${Table({
      label: "Domains",
      from: domains,
      rows: (data) => data.domains,
      order,
      selection: mayActInBulk() ? selection : undefined,
      pager: {
        page: tokens.length + 1,
        previous: tokens.length ? turn(tokens.slice(0, -1)) : undefined,
        next: nextToken ? turn([...tokens, nextToken]) : undefined,
      },
      columns: columnsFor(fixed),
      empty: filters.isActive
        ? { ...NO_MATCHES, text: fixed.q === undefined && NO_MATCHES.text }
        : { icon: "server", title: "No domains", text: !fixed.node && "A domain appears here when a VPS is ordered." },
    })}`;
  },
);

/**
 * @param {Fixed} fixed
 * @returns {(import("../ui/kit.js").Column<Api.Domain> | false)[]}
 */
const columnsFor = (fixed) => [
  {
    title: "Name",
    sort: "name",
    cell: ({ name, ...rest }) =>
      html`<span class="strong"><${Name} of=${name} /></span><small class="below mono">${mainAddress(rest)}</small>`,
  },
  {
    title: "State",
    sort: "state",
    cell: (domain) => html`${Status(stateOf(domain))} ${domain.contract?.isolation && Status("isolated")}`,
  },
  !fixed.tenant && { title: "Tenant", cell: ({ spec }) => Link(nameOf("tenants", spec?.labels?.tenant)) },
  { title: "Plan", cell: ({ contract }) => short(contract?.plan) },
  { title: "vCPUs", sort: "vcpus", numeric: true, cell: ({ spec }) => spec?.vcpus },
  { title: "Memory", sort: "memory_bytes", numeric: true, cell: ({ spec }) => size(spec?.memoryBytes) },
  {
    title: "CPU",
    numeric: true,
    cell: ({ usage, spec }) => usage && `${Math.round((usage.cpuMillicores ?? 0) / 10 / (spec?.vcpus ?? 1))} %`,
  },
  !fixed.node && {
    title: "Node",
    cell: ({ node, spec }) => html`<${Name} of=${node} /><small class="below">${short(spec?.location)}</small>`,
  },
  { title: "Created", sort: "create_time", cell: ({ createTime }) => html`<${Ago} at=${createTime} />` },
];

const DomainFilters = component((/** @type {{ filters: Filters, fixed: Fixed }} */ { filters, fixed }) => {
  const words = (/** @type {string[]} */ all) => all.map((value) => ({ value, label: capital(value) }));
  const [plans, locations] = [usePlans(), useLocations()].map(({ data }) =>
    (data ?? []).map((resource) => ({ value: short(resource.name), label: titleOf(resource) })),
  );
  const standings = words(["suspended", "isolated", "terminated"]);
  const hasLocations = !fixed.node && (locations.length > 0 || filters.get("location"));
  return FilterBar(
    filters,
    TextFilter({ filters, name: "q", label: "Find a domain", placeholder: "Name, address or billing ID" }),
    ChoiceFilter({ filters, name: "state", label: "State", options: words(STATES.map(word)) }),
    ChoiceFilter({ filters, name: "standing", label: "Standing", options: standings }),
    ChoiceFilter({ filters, name: "plan", label: "Plan", options: plans }),
    hasLocations && ChoiceFilter({ filters, name: "location", label: "Location", options: locations }),
    !fixed.tenant && TextFilter({ filters, name: "tenant", label: "Tenant", placeholder: "Exact ID" }),
    !fixed.node && TextFilter({ filters, name: "node", label: "Node", placeholder: "Exact ID" }),
  );
});
