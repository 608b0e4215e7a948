// @ts-check
// A part of ordering.js: a customer keeps a gateway's address, and puts a server behind it.

import assert from "node:assert/strict";

/**
 * @typedef {object} Site
 * @property {import("./user.js").User} customer
 * @property {(call: string, body?: object) => Promise<Api.Operation>} rest
 * @property {(collection: string) => Promise<Api.Resource[]>} stored
 * @property {(user: import("./user.js").User, name: string) => Promise<void>} isSound
 */

/** @param {Site} site */
export async function keepAddress({ customer, rest, stored, isSound }) {
  /**
   * @param {string} Name
   * @param {Record<string, string>} choices
   */
  async function order(Name, choices) {
    await customer.visit("order");
    await customer.page.getByRole("radio", { name: "small" }).check();
    await customer.fill({ Name, backend: true, ...choices });
    await customer.press("Create server");
    await customer.isNotified(`${Name} is running.`);
    return (await stored("domains")).find(({ metadata }) => metadata?.displayName === Name)?.domain ?? {};
  }
  /** @param {Api.Domain} domain */
  const remove = async ({ name }) => rest(`GET ${(await rest(`DELETE ${name}?force=true`)).name}:wait`);

  const old = await order("old", { "User data": "#cloud-config\npackages: [git]" });
  const address = old.addresses?.[0];
  assert.match(JSON.stringify(await rest(`GET ${old.name}`)), /packages: \[git\]/);
  await customer.visit(`servers/${old.name?.split("/")[1]}/networking`);
  await customer.press(`Keep ${address}`);
  await customer.confirm("Keep address", { Name: "gate" });
  await customer.press("Edit aliases in backend");
  await customer.confirm("Save", { "Alias addresses": "10.9.0.100" });
  await customer.sees("10.9.0.100/24");
  await isSound(customer, "server-addresses");
  await remove(old);

  await customer.visit("networks");
  await customer.press("Actions for backend", "Edit routes");
  await customer.confirm("Save", { Routes: "0.0.0.0/0 via 10.9.0.100" });
  await customer.visit("order");
  await customer.fill({ "Public IPv4 address": `${address} (gate)` });
  const other = old.spec?.location === "locations/ams" ? "Frankfurt" : "Amsterdam";
  await customer.page.getByRole("radio", { name: other }).check();
  await customer.sees("The server will not get gate");
  await customer.visit("servers");
  const next = await order("next", { "Public IPv4 address": `${address} (gate)` });
  assert.equal(next.addresses?.[0], address);
  // The network has no IPv6, so this leaves no public address.
  const inner = await order("Büro DB", { "Public IPv4 address": "None" });
  assert.equal(inner.spec?.cloudInit?.hostName, "buro-db");
  assert.deepEqual(
    inner.spec?.interfaces?.map(({ routes }) => routes),
    [[{ destination: "0.0.0.0/0", gateway: "10.9.0.100" }]],
  );

  await customer.visit("floating-addresses");
  await customer.press("Actions for gate", "Delete with its server");
  await customer.sees("Deleted with its server");
  await customer.press("Actions for gate", "Unassign");
  await customer.button("Unassign", customer.dialog).click();
  await customer.sees("“next” change only while it is stopped", { within: customer.dialog });
  await customer.button("Cancel", customer.dialog).click();
  await customer.press("Create primary address");
  await customer.sees("Price while no server has it: 0.50 EUR per month.", { within: customer.dialog });
  await customer.fill({ Name: "spare", Type: "IPv6" }, customer.dialog);
  await customer.button("Create", customer.dialog).click();
  await customer.sees("IPv6 addresses are not available here.", { within: customer.dialog });
  await customer.confirm("Create", { Type: "IPv4" });
  await isSound(customer, "primary-addresses");
  await Promise.all([remove(next), remove(inner), rest("DELETE floatingAddresses/acme--spare")]);
  assert.deepEqual(await stored("floatingAddresses"), []);
}
