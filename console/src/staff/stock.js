// @ts-check
// How many more domains of each plan fit in each location.

import { component, short, Status, Table, useApi } from "../ui/kit.js";
import { inBrowser, useFilters } from "./parts/filters.js";
import { Link, SLOW_MS } from "./parts/pickers.js";
import { count } from "./parts/quantity.js";

/** @type {Record<string, string | undefined>} */
const LIMITS = {
  vcpus: "vCPUs",
  memory: "Memory",
  disk: "Disk space",
  addresses: "Free addresses",
  nodes: "Suitable nodes",
};

/** @param {Api.Stock} stock */
export const limitOf = ({ limitedBy = "" }) => LIMITS[limitedBy] ?? limitedBy;

/** @type {Record<string, (stock: Api.Stock) => string | number | undefined>} */
const KEYS = {
  plan: (stock) => stock.plan,
  location: (stock) => stock.location,
  available: (stock) => stock.available ?? 0,
};

export const StockTable = component((/** @type {{ query: URLSearchParams }} */ { query }) => {
  const stock = useApi("ListStock", {}, SLOW_MS);
  return Table({
    label: "Stock",
    from: stock,
    ...inBrowser(useFilters(query), stock.data?.stock ?? [], KEYS, "plan"),
    key: ({ plan, location }) => `${plan} ${location}`,
    columns: [
      { title: "Plan", sort: "plan", cell: ({ plan }) => Link(plan) },
      { title: "Location", sort: "location", cell: ({ location }) => short(location) || "Whole cluster" },
      {
        title: "Available",
        sort: "available",
        numeric: true,
        cell: ({ available }) => (available ? count(available) : Status("sold out", "bad")),
      },
      { title: "Limited by", cell: limitOf },
    ],
    empty: { icon: "tag", title: "No plans yet", text: "Stock is counted for each plan and location." },
  });
});
