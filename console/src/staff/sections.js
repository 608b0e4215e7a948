// @ts-check
// The pages for staff, in the order of the sidebar.

import { ActivityPage, EventsPage, OperationPage } from "../pages/activity.js";
import { AbusePage } from "./abuse.js";
import { AuditPage } from "./audit.js";
import { BackupTargetsPage } from "./backup-targets.js";
import { BalancePage } from "./balance.js";
import { CapacityPage } from "./capacity.js";
import { DoctorPage } from "./doctor.js";
import { DomainsPage } from "./domains.js";
import { ImagesPage } from "./images.js";
import { LocationsPage } from "./locations.js";
import { MaintenancePage } from "./maintenance.js";
import { NetworkPage, NetworksPage } from "./networks.js";
import { NodePage, NodesPage } from "./nodes.js";
import { OrderPage } from "./order.js";
import { OverviewPage } from "./overview.js";
import { PlanPage, PlansPage } from "./plans.js";
import { PricesPage } from "./prices.js";
import { SearchPage } from "./search.js";
import { SettingsPage } from "./settings.js";
import { TenantPage, TenantsPage } from "./tenants.js";
import { TokensPage } from "./tokens.js";
import { WebhookPage, WebhooksPage } from "./webhooks.js";

/** @typedef {import("../ui/kit.js").Section} Section */

/**
 * @param {string} name
 * @param {Section[]} sections
 */
const group = (name, sections) => sections.map((section) => ({ ...section, group: name }));

/**
 * A page whose tabs are at `#/PATH/TAB`.
 * @param {Section["page"]} page
 */
const tabbed = (page) => ({ page, detail: page });

/** @type {Section[]} */
export const SECTIONS = [
  { path: "overview", title: "Overview", icon: "home", page: OverviewPage },
  ...group("Customers", [
    { path: "servers", title: "Domains", icon: "server", needs: "ListDomains", page: DomainsPage },
    { path: "tenants", title: "Tenants", icon: "users", needs: "ListTenants", page: TenantsPage, detail: TenantPage },
    { path: "plans", title: "Plans", icon: "tag", needs: "ListPlans", page: PlansPage, detail: PlanPage },
    { path: "prices", title: "Prices", icon: "list", needs: "GetPriceList", page: PricesPage },
    { path: "abuse", title: "Abuse desk", icon: "shield", needs: "FindAbuseSource", page: AbusePage },
  ]),
  ...group("Infrastructure", [
    { path: "nodes", title: "Nodes", icon: "node", needs: "ListNodes", page: NodesPage, detail: NodePage },
    { path: "locations", title: "Locations", icon: "pin", needs: "ListLocations", page: LocationsPage },
    {
      path: "networks",
      title: "Networks",
      icon: "network",
      needs: "ListNetworks",
      page: NetworksPage,
      detail: NetworkPage,
    },
    { path: "images", title: "Images", icon: "disc", needs: "ListImages", ...tabbed(ImagesPage) },
    {
      path: "backup-targets",
      title: "Backup targets",
      icon: "archive",
      needs: "ListBackupTargets",
      page: BackupTargetsPage,
    },
  ]),
  ...group("Operations", [
    { path: "capacity", title: "Capacity", icon: "chart", needs: "ListStock", ...tabbed(CapacityPage) },
    { path: "maintenance", title: "Maintenance", icon: "wrench", needs: "PlanDrain", page: MaintenancePage },
    { path: "balance", title: "Balance", icon: "scales", needs: "PlanBalance", page: BalancePage },
    { path: "doctor", title: "Doctor", icon: "check", needs: "ListFindings", ...tabbed(DoctorPage) },
    {
      path: "operations",
      title: "Activity",
      icon: "activity",
      needs: "ListOperations",
      page: ActivityPage,
      detail: OperationPage,
    },
    { path: "events", title: "Events", icon: "bell", needs: "ListEvents", page: EventsPage },
  ]),
  ...group("Administration", [
    { path: "tokens", title: "Tokens", icon: "key", needs: "ListTokens", page: TokensPage },
    {
      path: "webhooks",
      title: "Webhooks",
      icon: "globe",
      needs: "ListWebhooks",
      page: WebhooksPage,
      detail: WebhookPage,
    },
    { path: "audit", title: "Audit log", icon: "list", needs: "ListAudit", page: AuditPage },
    { path: "settings", title: "Settings", icon: "settings", needs: "UpdateSettings", ...tabbed(SettingsPage) },
  ]),
  { path: "order", needs: "OrderDomain", page: OrderPage },
  { path: "search", needs: "ListDomains", page: SearchPage },
];
