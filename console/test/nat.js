// @ts-check
// A part of ordering.js: staff create a NAT network, a customer forwards a port, and the abuse desk traces it.

import assert from "node:assert/strict";

/** @typedef {import("./user.js").User} User */

/**
 * @param {object} shop
 * @param {User} shop.admin
 * @param {User} shop.customer
 * @param {(call: string, body?: object) => Promise<Api.Network & Api.Domain>} shop.rest
 * @param {(user: User, name: string) => Promise<void>} shop.isSound
 */
export async function sellNatPlan({ admin, customer, rest, isSound }) {
  await admin.visit("networks");
  await admin.follow("Create network");
  await admin.fill({ ID: "nat", Mode: "Routed", "Upstream router": "UPSTREAM_BGP", "IPv4 subnet": "100.64.0.0/16" });
  await isSound(admin, "nat-network");
  await admin.save("Create network", { "Shared IPv4 addresses": "203.0.113.7" }, "The network was created.");
  await admin.visit("networks/nat");
  await admin.save("Save network", { "Shared IPv4 addresses": "203.0.113.7, 203.0.113.8" }, "The network was saved.");
  assert.equal((await rest("GET networks/nat")).addressesTotal, 110);
  const sizes = { vcpus: 1, memoryBytes: 2 ** 26, diskBytes: 2 ** 24 };
  await rest("POST plans", { plan: { name: "plans/nat", network: "networks/nat", orderable: true, ...sizes } });

  await customer.visit("order");
  await customer.page.getByRole("radio", { name: "1000 ports of a shared IPv4 address" }).check();
  await customer.save("Create server", { Name: "budget" }, "budget is running.");
  assert.deepEqual(await customer.commands(), ["ssh -p 10000 root@203.0.113.7"]);
  await customer.follow("Network");
  await customer.press("Add forward");
  await customer.fill({ "Server port": "22" }, customer.dialog);
  await customer.button("Add forward", customer.dialog).click();
  await customer.sees("10000 leads to this one", { within: customer.dialog });
  await customer.confirm("Add forward", { "Server port": "80" });
  await customer.isNotified("203.0.113.7:10001 now leads to port 80.");
  await isSound(customer, "nat-forwards");
  await customer.press("Remove the forward of TCP port 10001");
  await customer.confirm("Remove");
  await customer.main.getByText("203.0.113.7:10001").waitFor({ state: "detached" });

  await admin.visit("abuse");
  await admin.fill({ "IP address": "203.0.113[.]7:10999" });
  await admin.press("Look up");
  await admin.sees("10000 to 10999");
  await isSound(admin, "nat-abuse");
  await admin.fill({ "Source port": "11000" });
  await admin.press("Look up");
  await admin.sees("No domain has 203.0.113.7 port 11000 now");
}
