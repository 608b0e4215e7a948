// @ts-check
// The list of plans, and the page of one.

import { api, confirmLoss, html, Loaded, may, Menu, navigate, notify, PageHeader } from "../ui/kit.js";
import { plural, short, size, Status, Table, useApi } from "../ui/kit.js";
import { FilterBar, inBrowser, matches, NO_MATCHES, TextFilter, useFilters } from "./parts/filters.js";
import { CreateLink, NEW } from "./parts/forms.js";
import { nameOf, SLOW_MS, Titled, titleOf, usePlans } from "./parts/pickers.js";
import { amount, BANDWIDTH, TRAFFIC } from "./parts/quantity.js";
import { PlanForm } from "./plan-form.js";

/** @typedef {import("../ui/kit.js").PageProps} PageProps */

const BACK = { href: "#/plans", label: "Plans" };

/** @param {PageProps} props */
export function PlansPage({ query }) {
  const filters = useFilters(query);
  const plans = usePlans();
  const found = (plans.data ?? []).filter((plan) =>
    matches(filters.get("q"), short(plan.name), plan.displayName, plan.externalId),
  );
  /** @type {Record<string, (plan: Api.Plan) => string | number | undefined>} */
  const keys = {
    name: titleOf,
    vcpus: (plan) => plan.vcpus,
    memory: (plan) => Number(plan.memoryBytes),
    disk: (plan) => Number(plan.diskBytes),
  };
  const create = may("CreatePlan") && CreateLink("Create plan", `plans/${NEW}`);
  const subtitle = "The products that you sell. Changing a plan does not affect the domains that were already sold.";
  return html`${PageHeader({ title: "Plans", subtitle, actions: create })}
  ${FilterBar(filters, TextFilter({ filters, name: "q", label: "Find a plan", placeholder: "Name or billing ID" }))}
  ${Table({
    label: "Plans",
    from: plans,
    ...inBrowser(filters, found, keys, "memory"),
    columns: [
      { title: "Plan", sort: "name", cell: Titled },
      { title: "vCPUs", sort: "vcpus", numeric: true, cell: (plan) => plan.vcpus },
      { title: "Memory", sort: "memory", numeric: true, cell: (plan) => size(plan.memoryBytes) },
      { title: "Disk", sort: "disk", numeric: true, cell: (plan) => size(plan.diskBytes) },
      { title: "Traffic", numeric: true, cell: (plan) => amount(plan.trafficBytes, TRAFFIC) || "Unlimited" },
      { title: "Bandwidth", numeric: true, cell: (plan) => amount(plan.bitsPerSecond, BANDWIDTH) || "Unlimited" },
      { title: "Locations", cell: (plan) => plan.locations?.map(short).join(", ") ?? "All" },
      { title: "Orderable", cell: (plan) => (plan.orderable ? "Yes" : "No") },
      { title: "Actions", actions: true, cell: (plan) => PlanMenu(plan) },
    ],
    empty: filters.isActive
      ? NO_MATCHES
      : { icon: "tag", title: "No plans yet", text: "A plan sets the size, limits and traffic allowance of a VPS." },
  })}`;
}

/**
 * @param {Api.Plan} plan
 * @param {string} [label]
 */
function PlanMenu(plan, label) {
  const id = short(plan.name);
  const remove = () =>
    confirmLoss({
      title: `Delete the plan ${id}`,
      loses: `The plan (${plural(plan.version, "version")}) will be deleted, and orders for it will fail. A plan that a domain uses cannot be deleted.`,
      confirm: "Delete plan",
      async run() {
        await api("DeletePlan", { name: plan.name });
        notify(`The plan ${id} was deleted.`);
        navigate("plans");
      },
    });
  return Menu({
    label,
    name: label ?? `Actions for ${id}`,
    items: [
      may("OrderDomain") && { label: "Order VPS", run: () => navigate(`order?plan=${id}`) },
      { label: "Show domains", run: () => navigate(`servers?plan=${id}`) },
      may("CreatePlan") && { label: "Duplicate", run: () => navigate(`plans/${NEW}?from=${id}`) },
      may("DeletePlan") && { label: "Delete", danger: true, run: remove },
    ],
  });
}

/** @param {PageProps} props */
export function PlanPage({ id, query }) {
  const isNew = id === NEW;
  const name = nameOf("plans", isNew ? query.get("from") : id);
  const held = useApi("GetPlan", name ? { name } : null, SLOW_MS);
  const next = query.has("setup") ? "overview" : "plans";
  const plan = !isNew && held.data;
  return html`${PageHeader({
    title: isNew ? "Create a plan" : titleOf(plan || { name }),
    badges: plan && Status(`version ${plan.version}`),
    subtitle: plan && may("UpdatePlan") && "Saving creates a new version. Existing domains keep theirs.",
    actions: plan && PlanMenu(plan, "Actions"),
    back: BACK,
  })}
  ${name ? Loaded({ from: held, children: (initial) => PlanForm({ initial, isNew, next }) }) : PlanForm({ isNew, next })}`;
}
