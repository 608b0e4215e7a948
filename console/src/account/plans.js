// @ts-check
// The plans from which a customer chooses, in an order or a resize.

import { sizeOf } from "../server/model.js";
import { Choice, describePrice, number, ownId, size } from "../ui/kit.js";

/** @param {Api.Plan} plan */
export const planName = ({ displayName, name }) => displayName || ownId(name);

/**
 * The plans that are sold in a location, smallest first.
 * @param {Api.ListResourcesResponse} list
 * @param {string} [location]
 */
export const plansIn = ({ resources = [] }, location) =>
  resources
    .flatMap(({ plan }) => plan ?? [])
    .filter(({ locations }) => !location || !locations || locations.includes(location))
    .sort((a, b) => number(a.memoryBytes) - number(b.memoryBytes) || number(a.vcpus) - number(b.vcpus));

/**
 * @param {Api.ListResourcesResponse} list
 * @param {Api.Plan} plan
 */
export const isInStock = ({ resources }, { name }, location = "") =>
  Boolean(resources?.find((resource) => resource.name === name)?.inStock?.includes(location));

/**
 * A plan with an `obstacle` cannot be chosen.
 * @param {Api.Plan} plan
 * @param {{ currency?: string, obstacle?: string | false, checked?: boolean, onChange?: () => void }} props
 */
export const PlanChoice = (plan, { currency, obstacle, ...props }) =>
  Choice({
    label: planName(plan),
    name: "plan",
    value: plan.name,
    disabled: Boolean(obstacle),
    notes: [
      sizeOf({ spec: { vcpus: plan.vcpus, memoryBytes: plan.memoryBytes, disks: [{ sizeBytes: plan.diskBytes }] } }),
      plan.trafficBytes && `${size(plan.trafficBytes)} of traffic per month`,
      plan.natPorts && `${plan.natPorts} ports of a shared IPv4 address`,
      obstacle || describePrice(plan.price, currency),
    ],
    ...props,
  });
