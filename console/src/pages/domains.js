// Lists of domains, and the search.

import { useState } from "preact/hooks";
import { CreateDomain } from "../actions.js";
import { may, useList } from "../api.js";
import { number, plural, short, size, stateOf } from "../format.js";
import { Badge, html, Loaded, Name, Table } from "../widgets.js";

const PAGE = 100;

export function DomainsPage() {
  return html`<div class="title">
      <h1>Domains</h1>
      ${may("CreateDomain") && html`<${CreateDomain} />`}
    </div>
    <${Domains} />`;
}

export function SearchPage({ query }) {
  const search = (query.get("q") ?? "").trim();
  const has = (node) => [short(node.name), node.address].some((text) => text?.includes(search.toLowerCase()));
  const nodes = useList(may("ListNodes") && "nodes").data?.items.filter(has) ?? [];
  const columns = { Node: (node) => html`<${Name} of=${node.name} />`, Address: (node) => node.address };
  return html`<h1>Search for “${search}”</h1>
    ${nodes.length > 0 && html`<${Table} rows=${nodes.slice(0, PAGE)} columns=${columns} />`}
    <${Domains} query=${{ search }} />`;
}

export function Domains({ query = {} }) {
  const [count, setCount] = useState(PAGE);
  const isStaff = may("ListTenants");
  const columns = {
    Name: (domain) => html`<${Name} of=${domain.name} />`,
    State: (domain) => html`<${Badge} state=${stateOf(domain)} />`,
    Address: (domain) => domain.addresses?.[0],
    Size: ({ spec }) => `${plural(spec.vcpus, "vCPU")}, ${size(spec.memoryBytes)}`,
    CPU: ({ usage, spec }) => usage && `${Math.round(number(usage.cpuMillicores) / 10 / spec.vcpus)} %`,
    Plan: (domain) => short(domain.contract?.plan),
    Tenant: isStaff && (({ spec }) => spec.labels?.tenant),
    Node: isStaff && ((domain) => html`<${Name} of=${domain.node} />`),
  };
  return html`<${Loaded} from=${useList("domains", query, count)}>
    ${({ items, more }) =>
      html`<${Table} rows=${items} columns=${columns} empty="No domains." />
        ${more && html`<button onClick=${() => setCount(count + PAGE)}>Show more</button>`}`}
  <//>`;
}
