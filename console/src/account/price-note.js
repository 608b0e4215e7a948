// @ts-check
// The price of a snapshot, an image, a backup or an address, for the dialog that creates it.

import { api, describePrice, html, isCustomer, may, priceOfSize, size } from "../ui/kit.js";

/**
 * The prices that the caller pays. They are read before a dialog opens, so that it cannot be confirmed without them.
 * @returns {Promise<Api.PriceList>}
 */
export const ownPrices = async () => (isCustomer() && may("GetPriceList") ? api("GetPriceList", {}) : {});

/**
 * Nothing if the item is free. Images have the price of snapshots.
 * @param {"snapshot" | "backup"} item
 * @param {number} [bytes] The size of the disks, if it is known.
 */
export async function storagePrice(item, bytes) {
  const { [item]: price, currency } = await ownPrices();
  if (!price) return undefined;
  const total = bytes ? ` For ${size(bytes)}, that is ${describePrice(priceOfSize(price, bytes), currency)}.` : "";
  return html`<p>Until you delete it, each GiB costs ${describePrice(price, currency)}.${total}</p>`;
}

/**
 * @param {Api.PriceList} prices
 * @param {boolean} [ipv6]
 */
export const addressPrice = ({ ipv4Address, ipv6Address, currency }, ipv6) =>
  currency && describePrice(ipv6 ? ipv6Address : ipv4Address, currency);

/**
 * The price of a primary address, which is part of the plan while a server has it.
 * @param {boolean} [ipv6]
 */
export async function unassignedPrice(ipv6) {
  const price = addressPrice(await ownPrices(), ipv6);
  return price && html`<p>Price while no server has it: ${price}.</p>`;
}
