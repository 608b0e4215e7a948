// @ts-check
// Fields that several of a customer's forms have. The API's prefix of names is added here, and never shown.

import { serverName } from "../server/model.js";
import { ID_RULES, listAll, ownPrefix, Select, TextField } from "../ui/kit.js";

/** @param {string} [value] */
export const NameField = (value) =>
  TextField({
    label: "Name",
    name: "id",
    value,
    hint: `${ID_RULES.title}.`,
    ...ID_RULES,
    maxLength: Math.max(1, ID_RULES.maxLength - ownPrefix().length),
  });

/**
 * The resource name for the NameField of a form.
 * @param {string} collection
 * @param {import("../ui/kit.js").FormValues} form
 */
export const ownName = (collection, form) => `${collection}/${ownPrefix()}${form.text("id")}`;

/** The customer's servers, for a dialog. */
export const listServers = () => listAll("ListDomains", "domains", {});

/**
 * @param {import("./resources.js").Named[]} servers
 * @param {string} [value]
 */
export const ServerField = (servers, value) =>
  Select({
    label: "Server",
    name: "server",
    value,
    options: servers.map((server) => ({ value: server.name, label: serverName(server) })),
  });
