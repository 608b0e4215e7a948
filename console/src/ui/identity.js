// @ts-check
// The signed-in caller and its permissions.

import { session } from "../api.js";

/** @returns {Api.WhoAmIResponse} */
export const me = () => session.me ?? {};

/** @param {Api.Method} method */
export const may = (method) => me().methods?.includes(method) ?? false;

export const isCustomer = () => me().token?.role === "ROLE_TENANT";

/** Whether the caller is a customer with access to the whole account, and not only to one server. */
export const hasAccount = () => isCustomer() && !me().domain;

/** Whether the caller is a customer who creates and deletes servers without the billing system. */
export const canOrder = () => isCustomer() && may("OrderDomain");

/** The prefix that the API requires in the ids of a customer's own resources. */
export const ownPrefix = () => (me().token?.tenant ? `${me().token?.tenant}--` : "");

/** The id in a resource's name, without the customer's prefix. */
export function ownId(name = "") {
  const id = name.slice(name.lastIndexOf("/") + 1);
  return id.startsWith(ownPrefix()) ? id.slice(ownPrefix().length) : id;
}
