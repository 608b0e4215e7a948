// @ts-check
// A customer's servers, and the search among them.

import { useState } from "preact/hooks";
import { canOrder, Copy, html, Icon, PageHeader, SupportLink, Table, usePaged } from "../ui/kit.js";
import { Badges, dateOf, planOf, ServerLink, serverName, sizeOf } from "./model.js";
import { mainAddress } from "./nat.js";

/** @param {import("../ui/kit.js").PageProps} props */
export function ServerList({ query }) {
  const search = query.get("q") ?? "";
  // The API sorts by id, and the ids of servers that customers order are random.
  const byName = canOrder() ? undefined : "name";
  const [orderBy, setOrderBy] = useState(byName ?? "create_time");
  const from = usePaged("ListDomains", { search, orderBy });
  const noMatch = {
    title: "No server matches",
    text: "Search for a part of a name, a host name or an IP address.",
    action: html`<a class="button" href="#/servers">Show all servers</a>`,
  };
  const create = canOrder() && html`<a class="button primary" href="#/order">${Icon("plus")}Create server</a>`;
  const advice = create ? { action: create } : { text: "Order one in your client area.", action: SupportLink() };
  const none = { title: "You have no servers yet", ...advice };
  return html`${PageHeader({ title: search ? `Search for “${search}”` : "Servers", actions: create })}
  ${Table({
    label: "Servers",
    from,
    rows: (data) => data.domains,
    columns: [
      { title: "Name", sort: byName, cell: NameCell },
      { title: "Status", cell: Badges },
      { title: "IP address", cell: (domain) => domain.addresses && Copy(mainAddress(domain)) },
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
function NameCell(domain) {
  const hostName = domain.spec?.cloudInit?.hostName;
  return html`<strong>${ServerLink(domain)}</strong
    >${hostName !== serverName(domain) && html`<small>${hostName}</small>`}`;
}
