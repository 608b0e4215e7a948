// @ts-check
// The steps from a new cluster to its first VPS.

import { api, Button, Card, component, html, Icon, Loaded, may, Meter, openForm, short, useApi } from "../ui/kit.js";
import { createTarget } from "./backup-targets.js";
import { AddImage } from "./image-import.js";
import { editLocation } from "./locations.js";
import { addNode } from "./node-actions.js";
import { NEW } from "./parts/forms.js";
import {
  isOffered,
  isPublic,
  SLOW_MS,
  useImages,
  useLocations,
  useNetworks,
  usePlans,
  useTargets,
} from "./parts/pickers.js";
import { RESCUE_TEXT, RescueImageField, saveRescueImage } from "./settings.js";
import { editTenant } from "./tenants.js";

/** @typedef {import("../ui/kit.js").View} View */
/** @typedef {{ title: string, text: string, done: unknown, needs: Api.Method, action: View, optional?: boolean }} Step */

/**
 * @param {string} label
 * @param {string} path
 */
const link = (label, path) => html`<a class="button" href="#/${path}">${label}</a>`;

async function chooseRescueImage() {
  const opened = await api("GetSettings", {});
  const body = html`<p>${RESCUE_TEXT}</p>
    ${RescueImageField(opened.rescueImage)}`;
  openForm({
    title: "Rescue system",
    confirm: "Save rescue image",
    body,
    run: (form) => saveRescueImage(form, opened),
  });
}

export const Checklist = component((/** @type {{ cluster: Api.ClusterStatus }} */ { cluster }) => {
  const queries = {
    networks: useNetworks(),
    images: useImages(),
    locations: useLocations(),
    targets: useTargets(),
    settings: useApi("GetSettings", {}, SLOW_MS),
    plans: usePlans(),
    tenants: useApi("ListTenants", { pageSize: 2 }, SLOW_MS),
  };
  const { networks, images, locations, targets, settings, plans, tenants } = queries;
  const onlyTenant = tenants.data?.tenants?.length === 1 ? `?tenant=${short(tenants.data.tenants[0].name)}` : "";
  /** @type {Step[]} */
  const steps = [
    {
      title: "Join a node",
      text: "A host that runs the domains.",
      done: cluster.nodesReady,
      needs: "CreateJoinToken",
      action: Button({ label: "Add node", run: addNode }),
    },
    {
      title: "Create a network",
      text: "The subnet from which domains get their addresses.",
      done: networks.data?.some(isPublic),
      needs: "CreateNetwork",
      action: link("Create network", `networks/${NEW}?setup`),
    },
    {
      title: "Add an image",
      text: "An operating system that customers can install.",
      done: images.data?.some(isOffered),
      needs: "PullImage",
      action: AddImage(),
    },
    {
      title: "Create a location",
      text: "Lets customers choose a site.",
      done: locations.data?.length,
      optional: true,
      needs: "CreateLocation",
      action: Button({ label: "Create location", run: () => editLocation({}) }),
    },
    {
      title: "Add a backup target",
      text: "An S3 bucket or a directory for encrypted backups.",
      done: targets.data?.length,
      optional: true,
      needs: "CreateBackupTarget",
      action: Button({ label: "Add backup target", run: createTarget }),
    },
    {
      title: "Choose a rescue image",
      text: "Lets customers repair a server that does not boot.",
      done: settings.data?.rescueImage,
      optional: true,
      needs: "UpdateSettings",
      action: Button({ label: "Choose rescue image", run: chooseRescueImage }),
    },
    {
      title: "Set your branding",
      text: "Your name, logo and colour in the web UI.",
      done: Object.keys(settings.data?.branding ?? {}).length,
      optional: true,
      needs: "UpdateSettings",
      action: link("Set branding", "settings/branding?setup"),
    },
    {
      title: "Create a plan",
      text: "The size, limits and traffic allowance that you sell.",
      done: plans.data?.length,
      needs: "CreatePlan",
      action: link("Create plan", `plans/${NEW}?setup`),
    },
    {
      title: "Create a tenant",
      text: "Your first customer.",
      done: tenants.data?.tenants,
      needs: "CreateTenant",
      action: Button({ label: "Create tenant", run: () => editTenant({}) }),
    },
    {
      title: "Order a VPS",
      text: "Later, your billing system does this for you.",
      done: cluster.domainsTotal,
      needs: "OrderDomain",
      action: link("Order VPS", `order${onlyTenant}`),
    },
  ];
  const required = steps.filter((step) => !step.optional);
  const used = required.filter((step) => step.done).length;
  const next = required.find((step) => !step.done);
  const all = Object.values(queries);
  const from = {
    data: all.every((query) => query.data || query.error),
    error: all.find((query) => query.error)?.error,
  };
  const children = () =>
    html`${Meter({ label: "Required steps", used, total: required.length, text: `${used} of ${required.length}`, progress: true })}
      <ol class="checklist">
        ${steps.map((step, index) => Item(step, index, step === next))}
      </ol>`;
  return Card({ title: "Sell your first VPS", children: Loaded({ from, children }) });
});

/**
 * @param {Step} step
 * @param {number} index
 * @param {boolean} isNext
 */
const Item = ({ title, text, done, optional, needs, action }, index, isNext) =>
  html`<li key=${title} class=${done ? "done" : ""} aria-current=${isNext && "step"}>
    <span class="step" aria-hidden="true">${done ? Icon("check") : index + 1}</span>
    <div>
      <span class="strong">${title}</span>${optional && html`<span class="muted"> (optional)</span>`}
      <small class="below">${text}</small>
    </div>
    <div>
      ${done ? html`<span class="muted">Done</span>` : may(needs) ? action : html`<small>Needs another role</small>`}
    </div>
  </li>`;
