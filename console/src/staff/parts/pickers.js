// @ts-check
// Fields that choose a resource, and the lists behind them.

import { useId, useState } from "preact/hooks";
import { component, html, ID_RULES, may, messageOf, Select, short, TextField, useAll, useApi } from "../../ui/kit.js";
import { useSettled } from "./filters.js";

/** @typedef {import("../../ui/kit.js").Option} Option */
/** @typedef {Omit<import("../../ui/kit.js").FieldProps, "value"> & { value?: string }} PickerProps */
/** @typedef {PickerProps & { empty?: string }} SelectProps `empty` is the label of the choice of none. */

/** The interval for lists that seldom change or are expensive. Every change by the user reloads them anyway. */
export const SLOW_MS = 60_000;
const NODES_MS = 15_000;
const LIST_MAX = 1000;
const WHOLE = { pageSize: LIST_MAX };

export const usePlans = () => useAll("ListPlans", "plans", WHOLE, SLOW_MS);
export const useLocations = () => useAll("ListLocations", "locations", {}, SLOW_MS);
export const useNetworks = () => useAll("ListNetworks", "networks", WHOLE, SLOW_MS);
export const useImages = () => useAll("ListImages", "images", WHOLE, SLOW_MS);
export const useTargets = () => useAll("ListBackupTargets", "targets", {}, SLOW_MS);
export const useNodes = () => useAll("ListNodes", "nodes", may("ListNodes") ? WHOLE : null, NODES_MS);

/** @param {{ name?: string, displayName?: string }} resource */
export const titleOf = ({ name, displayName }) => displayName || short(name);

/** @param {{ name?: string, displayName?: string }} resource */
export const optionOf = (resource) => ({ value: resource.name, label: titleOf(resource) });

/** @param {Api.Network} network */
export const isPublic = (network) => network.mode !== "NETWORK_MODE_PRIVATE";

/** @param {Api.Image} image */
export const isInstallable = (image) => !image.retired && !image.creating && image.kind !== "IMAGE_KIND_ISO";

/** @param {Api.Image} image */
export const isForEveryone = (image) => isInstallable(image) && image.visibility !== "IMAGE_VISIBILITY_PRIVATE";

/** @param {Api.Image} image */
export const isOffered = (image) => isForEveryone(image) && !image.hidden;

/**
 * A text field with suggestions.
 * @param {Parameters<typeof TextField>[0]} field
 * @param {Option[]} options
 */
function useSuggestions(field, options) {
  const list = useId();
  return html`${TextField({ ...field, list })}
    <datalist id=${list}>
      ${options.map(({ value, label }) => html`<option key=${value} value=${value}>${label}</option>`)}
    </datalist>`;
}

/**
 * The current value is always among the choices, so that saving a form does not lose it. A list that is too long to be
 * loaded completely becomes suggestions for a typed name.
 * @template T
 * @param {SelectProps} props
 * @param {import("../../ui/kit.js").Query<T[]>} query
 * @param {(items: T[]) => Option[]} choose
 */
function useChoice({ empty, ...field }, { data, error }, choose) {
  const offered = choose(data ?? []);
  const typed = useSuggestions({ ...field, optional: Boolean(empty) }, offered);
  if (data && data.length >= LIST_MAX) return typed;
  const isListed = !field.value || offered.some(({ value }) => value === field.value);
  const options = [
    ...(empty ? [{ value: "", label: empty }] : []),
    ...(isListed ? [] : [{ value: field.value, label: short(field.value) }]),
    ...offered,
  ];
  const hint = error ? messageOf(error) : field.hint;
  return Select({ ...field, hint, options: data || options.length ? options : undefined });
}

export const NetworkSelect = component((/** @type {SelectProps} */ props) =>
  useChoice(props, useNetworks(), (networks) =>
    networks
      .filter(isPublic)
      .map(({ name, subnet, ipv6Subnet }) => ({ value: name, label: `${short(name)} (${subnet ?? ipv6Subnet})` })),
  ),
);

/** A stable name follows the newest version of a catalogue entry. */
export const ImageSelect = component((/** @type {SelectProps & { only: typeof isOffered }} */ { only, ...props }) =>
  useChoice(props, useImages(), (images) =>
    images.filter(only).map(({ name, stableName, details }) => {
      const id = short(stableName ?? name);
      return { value: stableName ?? name, label: details?.title ? `${details.title} (${id})` : id };
    }),
  ),
);

export const PlanSelect = component((/** @type {SelectProps} */ props) =>
  useChoice(props, usePlans(), (plans) => plans.map(optionOf)),
);

export const LocationSelect = component((/** @type {SelectProps} */ props) =>
  useChoice(props, useLocations(), (locations) => locations.map(optionOf)),
);

export const TargetSelect = component((/** @type {SelectProps} */ props) =>
  useChoice(props, useTargets(), (targets) => targets.map(optionOf)),
);

/** Its value is a tenant's id. The controller searches for the suggestions. */
export const TenantField = component((/** @type {PickerProps} */ props) => {
  const [text, setText] = useState(props.value ?? "");
  const { data } = useApi("ListTenants", { search: useSettled(text.trim()), pageSize: 20 }, SLOW_MS);
  const options = (data?.tenants ?? []).map(({ name, displayName, externalId }) => ({
    value: short(name),
    label: [displayName, externalId].filter(Boolean).join(" · "),
  }));
  /** @param {string} next */
  function onChange(next) {
    setText(next);
    props.onChange?.(next);
  }
  const rules = { ...ID_RULES, title: "A tenant's ID. Choose one of the suggestions." };
  return useSuggestions({ placeholder: "Search by name or billing ID", ...props, ...rules, onChange }, options);
});

/** Its value is a node's id. */
export const NodeField = component((/** @type {PickerProps} */ props) => {
  const options = (useNodes().data ?? []).map((node) => ({
    value: short(node.name),
    label: node.labels?.location ?? "",
  }));
  return useSuggestions(props, options);
});

/**
 * The resource's name for an id, or nothing for an empty one.
 * @param {string} collection
 * @param {string | null} [id]
 */
export const nameOf = (collection, id) => (id ? `${collection}/${id}` : undefined);

/**
 * A link to a resource's page, under its display name with its id below.
 * @param {{ name?: string, displayName?: string }} resource
 */
export const Titled = (resource) =>
  html`<a class="strong" href="#/${resource.name}">${titleOf(resource)}</a>
    ${resource.displayName && html`<small class="below">${short(resource.name)}</small>`}`;

/** A link to the page of a tenant, plan or network. */
export const Link = (name = "") => name && html`<a href="#/${name}">${short(name)}</a>`;
