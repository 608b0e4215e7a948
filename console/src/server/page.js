// @ts-check
// The page of one server, for customers and staff.

import { useEffect, useState } from "preact/hooks";
import { Screen, SerialConsole } from "../guest.js";
import { Card, Copy, Empty, html, isCustomer, Loaded, may, PageHeader, SupportLink, Tabs, useApi } from "../ui/kit.js";
import { Activity, Tasks } from "./activity.js";
import { Backups } from "./backups.js";
import { Banners } from "./banners.js";
import { Diagnosis } from "./diagnosis.js";
import { Firewall } from "./firewall.js";
import { Graphs } from "./graphs.js";
import { Iso } from "./iso.js";
import { Manage } from "./manage.js";
import { Badges, can, pageOf, serverName, sizeOf } from "./model.js";
import { mainAddress } from "./nat.js";
import { Networking } from "./networking.js";
import { Overview } from "./overview.js";
import { Power } from "./power.js";
import { Reinstall } from "./reinstall.js";
import { Rescue } from "./rescue.js";
import { Snapshots } from "./snapshots.js";

/** @typedef {(props: import("./model.js").TabProps) => import("../ui/kit.js").View} TabView */

const REFRESH_MS = 2000;

/**
 * A tab needs one of its calls. With `changes`, it has nothing to show to a customer who cannot change the server.
 * @typedef {{ id: string, title: string, view: TabView, needs: Api.Method[], changes?: boolean }} Tab
 */

/** @type {Record<string, Tab[]>} */
const TAB_GROUPS = {
  Overview: [{ id: "overview", title: "Overview", view: Overview, needs: ["GetDomain"] }],
  Graphs: [{ id: "graphs", title: "Graphs", view: Graphs, needs: ["GetMetrics"] }],
  Console: [
    { id: "console", title: "Serial console", view: SerialConsole, needs: ["AttachConsole"], changes: true },
    { id: "screen", title: "Screen", view: Screen, needs: ["AttachScreen"], changes: true },
  ],
  Network: [
    { id: "networking", title: "Networking", view: Networking, needs: ["GetDomain"] },
    { id: "firewall", title: "Firewall", view: Firewall, needs: ["GetDomain"] },
  ],
  Backups: [
    { id: "backups", title: "Backups", view: Backups, needs: ["ListBackups"] },
    { id: "snapshots", title: "Snapshots", view: Snapshots, needs: ["ListSnapshots"] },
  ],
  System: [
    { id: "rescue", title: "Rescue", view: Rescue, needs: ["EnterRescue", "SetGuestPassword"], changes: true },
    { id: "iso", title: "ISO", view: Iso, needs: ["InsertMedium"], changes: true },
    { id: "reinstall", title: "Reinstall", view: Reinstall, needs: ["ReinstallDomain"], changes: true },
  ],
  Activity: [{ id: "activity", title: "Activity", view: Activity, needs: ["ListOperations"] }],
  Diagnosis: [{ id: "diagnosis", title: "Diagnosis", view: Diagnosis, needs: ["GetDiagnosis"] }],
};

/** The additions for staff, which customers do not download. */
function useStaffParts() {
  const [parts, setParts] = useState(/** @type {typeof import("../staff/domain-actions.js") | null} */ (null));
  useEffect(() => void (isCustomer() || import("../staff/domain-actions.js").then(setParts)), []);
  return parts;
}

/** @param {import("../ui/kit.js").PageProps} props */
export function ServerPage({ id, tab, query }) {
  const from = useApi("GetDomain", { name: `domains/${id}` }, REFRESH_MS);
  const staff = useStaffParts();
  const domain = from.data;
  const back = { href: "#/servers", label: isCustomer() ? "All servers" : "All domains" };
  if (from.error?.status === 404 || from.error?.status === 400) {
    const text = "It may have been deleted, or it belongs to another account.";
    const action = html`<a class="button primary" href=${back.href}>Show all servers</a>`;
    return html`${PageHeader({ title: "Server not found", back })}
    ${Card({ children: Empty({ icon: "server", title: `There is no server “${id}”`, text, action }) })}`;
  }
  const groups = Object.entries(TAB_GROUPS).flatMap(([title, all]) => {
    const tabs = all.filter(({ needs }) => needs.some(may));
    return tabs.length ? [{ id: tabs[0].id, title, tabs }] : [];
  });
  const current = groups.flatMap(({ tabs }) => tabs).find((other) => other.id === tab) ?? TAB_GROUPS.Overview[0];
  const group = groups.find(({ tabs }) => tabs.includes(current)) ?? groups[0];
  const title = domain ? serverName(domain) : id;
  const otherNames = [...new Set([domain?.metadata?.displayName, domain?.spec?.cloudInit?.hostName])];
  const header = PageHeader({
    title,
    back,
    badges: domain && Badges(domain),
    subtitle:
      domain &&
      html`${otherNames.map((name) => name && name !== title && html`<span>${name}</span>`)}
        ${domain.addresses?.[0] && Copy(mainAddress(domain))}<span>${sizeOf(domain)}</span>`,
    actions:
      domain && html`${Power(domain)}${Manage(domain)}${staff && html`<${staff.DomainActions} domain=${domain} />`}`,
  });
  /** @param {Api.Domain} domain */
  function body(domain) {
    const isLocked = current.changes && !current.needs.some((method) => can(domain, method));
    const text = "This page is available again once the server is back in service.";
    const locked = Card({ children: Empty({ icon: "lock", title: "Not available", text, action: SupportLink() }) });
    const base = pageOf(domain.name);
    return html`<div class="stack banners">${Banners(domain, current.id)}<${Tasks} domain=${domain} /></div>
      ${Tabs({ label: "Server", base, current: group.id, tabs: groups })}
      ${group.tabs.length > 1 && Tabs({ label: group.title, base, current: current.id, tabs: group.tabs })}
      ${isLocked ? locked : html`<${current.view} domain=${domain} query=${query} />`}
      ${current.id === "overview" && staff && html`<${staff.DomainFacts} domain=${domain} />`}`;
  }
  return html`${header}${Loaded({ from, children: body })}`;
}
