// @ts-check
// The confirmation before a snapshot or a backup is restored.

import { displayName, listResources, ResourceChoices } from "../account/resources.js";
import { canOrder, confirmLoss, html } from "../ui/kit.js";
import { dataDisks, serverName, tenantOf } from "./model.js";

/**
 * The tenant's volumes that the snapshot or backup contains, and that are still attached.
 * @param {Api.Domain} domain
 * @param {{ volume?: string }[]} saved
 * @returns {Promise<Api.Resource[]>}
 */
async function restorableVolumes(domain, saved) {
  const names = dataDisks(domain)
    .slice(1)
    .map(({ volume }) => volume)
    .filter((name) => name?.startsWith(`volumes/${tenantOf(domain)}--`) && saved.some(({ volume }) => volume === name));
  const known = (names.length > 0 && canOrder() && (await listResources("volumes")).resources) || [];
  return names.map((name) => known.find((volume) => volume.name === name) ?? { name });
}

/**
 * @param {Api.Domain} domain
 * @param {object} source
 * @param {{ volume?: string }[]} [source.disks]
 * @param {string} source.since
 * @param {{ title: string, confirm: string, note: string, typed?: string }} dialog
 * @param {(volumes: string[]) => Promise<unknown>} restore
 */
export async function confirmRestore(domain, { disks = [], since }, { note, ...dialog }, restore) {
  const volumes = await restorableVolumes(domain, disks);
  const except =
    volumes.length > 0 ? ` Unless you select them, these keep their data: ${volumes.map(displayName).join(", ")}.` : "";
  confirmLoss({
    ...dialog,
    loses: `Everything written to the disks of ${serverName(domain)} since ${since} will be lost.${except}`,
    body: html`<p>${note}</p>
      ${ResourceChoices({ legend: "Also restore these volumes", name: "volumes", resources: volumes })}`,
    run: (form) => restore(form.all("volumes")),
  });
}
