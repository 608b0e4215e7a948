// @ts-check
// The resources that are sold in addition to a plan.

import { number, size } from "../../ui/kit.js";
import { Limit, readLimit, Row } from "./forms.js";
import { Quantity, readSize, SIZES } from "./quantity.js";

const EMPTY = { units: SIZES, unit: "GiB", placeholder: "None" };

/** @param {Api.AddOns} [held] */
export const AddOnFields = ({ memoryBytes, diskBytes, ipv4Addresses } = {}) =>
  Row(
    Quantity({ label: "Extra memory", name: "extraMemory", value: memoryBytes, ...EMPTY }),
    Quantity({ label: "Extra disk", name: "extraDisk", value: diskBytes, ...EMPTY }),
    Limit({ label: "Extra IPv4 addresses", name: "extraIpv4", value: ipv4Addresses, max: 14, placeholder: "None" }),
  );

/**
 * Nothing if there are none.
 * @param {import("../../ui/kit.js").FormValues} form
 * @returns {Api.AddOns | undefined}
 */
export function readAddOns(form) {
  const addOns = {
    memoryBytes: readSize(form, "extraMemory"),
    diskBytes: readSize(form, "extraDisk"),
    ipv4Addresses: readLimit(form, "extraIpv4"),
  };
  return Object.values(addOns).some(number) ? addOns : undefined;
}

/** @param {Api.AddOns} [addOns] */
export const describeAddOns = ({ memoryBytes, diskBytes, ipv4Addresses } = {}) =>
  [
    memoryBytes && `${size(memoryBytes)} memory`,
    diskBytes && `${size(diskBytes)} disk`,
    ipv4Addresses && `${ipv4Addresses} IPv4`,
  ]
    .filter(Boolean)
    .join(", ");
