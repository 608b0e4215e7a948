// @ts-check
// A customer's servers, and the search among them.

import { useState } from "preact/hooks";
import { Copy, html, PageHeader, short, SupportLink, Table, usePaged } from "../ui/kit.js";
import { Badges, dateOf, planOf, ServerLink, sizeOf } from "./model.js";

/** @param {import("../ui/kit.js").PageProps} props */
export function ServerList({ query }) {
  const search = query.get("q") ?? "";
  const [orderBy, setOrderBy] = useState("name");
  const from = usePaged("ListDomains", { search, orderBy });
  const noMatch = {
    title: "No server matches",
    text: "Search for a part of a name, a host name or an IP address.",
    action: html`<a class="button" href="#/servers">Show all servers</a>`,
  };
  const none = { title: "You have no servers yet", text: "Order one in your client area.", action: SupportLink() };
  return html`${PageHeader({ title: search ? `Search for “${search}”` : "Servers" })}
  ${Table({
    label: "Servers",
    from,
    rows: (data) => data.domains,
    columns: [
      { title: "Name", sort: "name", cell: NameCell },
      { title: "Status", cell: Badges },
      { title: "IP address", cell: ({ addresses }) => addresses && Copy(addresses[0]) },
      {
        title: "Size",
        sort: "memory_bytes",
        cell: (domain) => html`${sizeOf(domain)}<small>${planOf(domain)}</small>`,
      },
      { title: "Created", sort: "create_time", cell: ({ createTime }) => dateOf(createTime) },
    ],
    empty: { icon: "server", ...(search ? noMatch : none) },
    order: { by: orderBy, set: setOrderBy },
    pager: from.pager,
  })}`;
}

/** @param {Api.Domain} domain */
function NameCell({ name, spec }) {
  const hostName = spec?.cloudInit?.hostName;
  return html`<strong>${ServerLink(name)}</strong>${hostName !== short(name) && html`<small>${hostName}</small>`}`;
}
