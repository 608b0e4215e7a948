// @ts-check
// Lists the addresses, volumes and backups that a customer loses or keeps by deleting a server.

import { displayName, listResources } from "../account/resources.js";
import { html, listAll, plural } from "../ui/kit.js";
import { dateOf, isPrivate } from "./model.js";

/**
 * The texts for `confirmLoss`.
 * @param {Api.Domain} domain
 */
export async function deletionEffects(domain) {
  const [addresses, volumes, backups] = await Promise.all([
    listResources("floatingAddresses"),
    listResources("volumes"),
    listAll("ListBackups", "backups", { domain: domain.name }),
  ]);
  const keptAddresses = (addresses.resources ?? []).flatMap(({ floatingAddress: own, metadata }) =>
    own && own.domain === domain.name && (!own.deleteWithDomain || metadata?.deleteProtection)
      ? (own.address ?? [])
      : [],
  );
  const keptVolumes = (volumes.resources ?? []).filter(({ volume }) => volume?.domain === domain.name);
  const kept = [...keptAddresses, ...keptVolumes.map((volume) => `the volume ${displayName(volume)}`)];
  const lost = (domain.spec?.interfaces ?? [])
    .flatMap((nic) => (isPrivate(domain, nic) ? [] : (nic.addresses ?? [])))
    .filter((address) => !keptAddresses.includes(address) && address !== domain.nat?.privateAddress);
  if (domain.nat) lost.push(`its ports of ${domain.nat.address}`);
  const own = backups.filter(({ domainUid }) => domainUid === domain.uid);
  const dates = [...new Set([own.at(0), own.at(-1)].map((backup) => dateOf(backup?.createTime)))].join(" to ");
  const loses = [
    "The server is powered off. Its disk and snapshots will be lost.",
    lost.length > 0 && `You also lose ${lost.join(", ")}.`,
    own.length > 0 &&
      `Its ${plural(own.length, "backup")} (${dates}) will no longer be listed or charged. Only support can restore a backup then, until it expires.`,
  ];
  return {
    loses: loses.filter(Boolean).join(" "),
    body: kept.length > 0 && html`<p>These stay in your account, at their usual prices: ${kept.join(", ")}.</p>`,
  };
}
