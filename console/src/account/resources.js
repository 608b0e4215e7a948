// @ts-check
// The resources of a customer who can order, and the names, labels and protections that they have in common.

import { api, canOrder, Checkbox, html, notify, openForm, ownId, pairLines, readPairs } from "../ui/kit.js";
import { allResources, saveEdits, Status, TextArea, TextField, useAllResources } from "../ui/kit.js";

/** @typedef {"domains" | "volumes" | "networks" | "floatingAddresses" | "sharedFirewalls" | "plans"} Collection */
/** @typedef {{ name?: string, metadata?: Api.ResourceMetadata }} Named A resource or a domain. */

/** The interval for lists that seldom change. Every change by the user reloads them anyway. */
export const SLOW_MS = 30_000;

/** @param {Collection} collection */
export const listResources = (collection) => allResources({ collection });

/**
 * Reads nothing unless the caller is a customer who can order.
 * @param {Collection} collection
 */
export const useResources = (collection, everyMs = SLOW_MS) =>
  useAllResources(canOrder() ? { collection } : null, everyMs);

/**
 * A function that adds the metadata to a resource name, once that is known.
 * @param {Collection} collection
 * @returns {(name?: string) => Named}
 */
export function useNamed(collection) {
  const all = new Map(useResources(collection).data?.resources?.map((resource) => [resource.name, resource]));
  return (name) => all.get(name) ?? { name };
}

/** @param {Named} resource */
export const displayName = ({ name, metadata }) => metadata?.displayName || ownId(name);

/** @param {Api.ListResourcesResponse} list */
export const locationsOf = ({ related = [] }) =>
  related.flatMap(({ site, name }) => (site ? { value: name, label: site.displayName || ownId(name) } : []));

/** @param {Named} resource */
export const labelsOf = ({ metadata }) => pairLines(metadata?.labels).sort();

/** @param {Named} resource */
export const NameCell = (resource) =>
  html`<strong class="wrap">${displayName(resource)}</strong>
    ${resource.metadata?.deleteProtection && Status("protected")}
    <small class="wrap">${labelsOf(resource).join(", ")}</small>`;

/** @param {string} [value] */
export const DisplayNameField = (value) => TextField({ label: "Name", name: "displayName", value, maxLength: 255 });

/**
 * A group of checkboxes whose values are resource names.
 * @param {{ legend: string, name: string, resources?: Named[], chosen?: string[], hint?: string,
 *   onChange?: (name: string, checked: boolean) => void }} props
 */
export function ResourceChoices({ legend, name, resources, chosen, hint, onChange }) {
  if (!resources?.length) return null;
  /** @param {Named} resource */
  function choice(resource) {
    const [label, value] = [displayName(resource), resource.name ?? ""];
    return html`<div key=${value} class="wrap">
      ${Checkbox({ label, name, value, checked: chosen?.includes(value), onChange: (isOn) => onChange?.(value, isOn) })}
    </div>`;
  }
  return html`<fieldset class="field">
    <legend>${legend}</legend>
    <div class="choices">${resources.map(choice)}</div>
    <small>${hint}</small>
  </fieldset>`;
}

/**
 * The current metadata and etag. A server's pages show the metadata of its domain, which has no default name.
 * @param {Named} resource
 */
async function loadMetadata({ name }) {
  const current = (await api("ListResources", { collection: name?.split("/")[0], name })).resources?.at(0);
  return current && { ...(current.domain ?? current).metadata, etag: current.etag };
}

/**
 * The menu items that rename, label and protect a resource.
 * @param {Named} resource
 */
export function metadataItems(resource) {
  const { name, metadata: held = {} } = resource;
  /**
   * @param {string} label
   * @param {import("../ui/kit.js").View} body
   * @param {(form: import("../ui/kit.js").FormValues) => Api.ResourceMetadata} read
   */
  function item(label, body, read) {
    /** @param {import("../ui/kit.js").FormValues} form */
    async function run(form) {
      await saveEdits(form, {
        opened: held,
        read,
        load: () => loadMetadata(resource),
        store: ({ changed, updateMask, etag }) => api("SetMetadata", { name, metadata: changed, updateMask, etag }),
      });
      notify("The change was saved.");
    }
    return { label, run: () => openForm({ title: `${label}: ${displayName(resource)}`, confirm: "Save", body, run }) };
  }
  const hint = "One KEY=VALUE per line, such as role=web.";
  const labels = TextArea({
    label: "Labels",
    name: "labels",
    value: labelsOf(resource).join("\n"),
    optional: true,
    hint,
  });
  const protections = [
    Checkbox({ label: "Protect against deletion", name: "delete", checked: held.deleteProtection }),
    name?.startsWith("domains/") &&
      Checkbox({ label: "Protect against reinstallation", name: "reinstall", checked: held.reinstallProtection }),
  ];
  return [
    item("Rename", DisplayNameField(displayName(resource)), (form) => ({ displayName: form.text("displayName") })),
    item("Edit labels", labels, (form) => ({ labels: readPairs(form, "labels") })),
    item("Change protection", protections, (form) => ({
      deleteProtection: form.checked("delete"),
      reinstallProtection: form.checked("reinstall"),
    })),
  ];
}
