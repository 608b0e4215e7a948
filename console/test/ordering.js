// @ts-check
// Staff enable ordering, and a customer then creates, changes and deletes a server, a volume and a firewall. It needs no
// lab: controller/tests/billing/ordering_ui.rs runs it against simulated nodes with 2 GiB of memory each.

import assert from "node:assert/strict";
import { keepAddress } from "./addresses.js";
import { sellNatPlan } from "./nat.js";
import { pageFindings } from "./sweep.js";
import { MARKUP, PHONE, runParts, User } from "./user.js";

const { DROVER_URL, DROVER_TOKEN = "" } = process.env;
const KEY = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAII9N9cbrOzVk4Z+FMUI0ZW3VcxW8Eg4Xqxhk5wqK0g7T laptop";
const MIB = 2 ** 20;
/** A floating-point number cannot hold this amount. */
const LARGE_AMOUNT = "999999999999.000001";

/**
 * Calls the API as the administrator.
 * @param {string} call Such as `GET domains`.
 * @param {object} [body]
 */
async function rest(call, body) {
  const [method, path] = call.split(" ");
  const headers = { Authorization: `Bearer ${DROVER_TOKEN}` };
  const response = await fetch(`${DROVER_URL}/v1/${path}`, { method, headers, body: JSON.stringify(body) });
  const answer = await response.json();
  assert.ok(response.ok, `${call}: ${answer.error?.message}`);
  return answer;
}

/** @type {(collection: string) => Promise<Api.Resource[]>} */
const stored = async (collection) =>
  (await rest(`GET resources?tenant=tenants/acme&collection=${collection}`)).resources ?? [];

await rest("PATCH settings", { settings: { branding: { displayName: "Summit Hosting" } }, updateMask: "branding" });
const tenant = "tenants/acme";
const admin = await User.open("/#/prices");
const customer = await User.open((await rest(`POST ${tenant}:createLink`, {})).path, { viewport: PHONE });
let serverId = "";

/** @type {(user: User, name: string) => Promise<void>} */
const isSound = async (user, name) =>
  assert.deepEqual(await pageFindings(user, user === admin ? "staff" : "ordering", name), []);

/** @type {(name: string) => Promise<void>} */
const choose = (name) => customer.page.getByRole("radio", { name }).check();

/** @type {(button: string, message: string) => Promise<void>} */
async function isRefused(button, message) {
  await customer.press(button);
  await customer.sees(message, { within: customer.page.getByRole("alert") });
}

async function setUp() {
  for (const [node, id, displayName] of [
    ["a", "ams", "Amsterdam"],
    ["b", "fra", "Frankfurt"],
  ]) {
    await rest("POST locations", { location: { name: `locations/${id}`, displayName } });
    await rest(`PATCH nodes/${node}`, { node: { labels: { location: id } } });
  }
  const usual = { vcpus: 1, memoryBytes: 64 * MIB, diskBytes: 16 * MIB, network: "networks/lan", orderable: true };
  for (const plan of [
    { name: "plans/medium", displayName: `Medium ${MARKUP}`, price: { hourly: "0.013", monthly: "8" } },
    { name: "plans/costly", price: { monthly: LARGE_AMOUNT } },
    { name: "plans/huge", memoryBytes: 65_536 * MIB, locations: ["locations/fra"] },
    { name: "plans/hidden", orderable: false },
  ]) {
    await rest("POST plans", { plan: { ...usual, ...plan } });
  }
  await rest("POST sshKeys", { sshKey: { tenant, publicKey: KEY } });
  const network = { name: "networks/acme--backend", tenant, mode: "NETWORK_MODE_PRIVATE", subnet: "10.9.0.0/24" };
  await rest("POST networks", { network });
  const sold = { name: "domains/sold", plan: "plans/medium", image: "images/debian", location: "locations/ams" };
  await rest("POST domains:order", { tenant, ...sold });
}

async function orderingIsOffByDefault() {
  await customer.visit("servers/sold");
  await customer.button("Power").waitFor();
  assert.doesNotMatch(String(await customer.page.textContent("body")), /Manage|Volumes|Costs|Shared firewalls/);
}

async function staffEnableOrdering() {
  await admin.fill({ Token: DROVER_TOKEN });
  await admin.page.keyboard.press("Enter");
  await admin.save("Save prices", { Currency: "eur" }, "The prices were saved.");
  await admin.save("Save prices", { "Volume per hour": "0.0001" }, "The prices were saved.");
  const priceList = {
    ...(await rest("GET priceList")),
    snapshot: { monthly: "0.64" },
    ipv4Address: { monthly: "0.5" },
  };
  await rest("PUT priceList", { priceList });
  await isSound(admin, "prices");
  await admin.visit("plans/small");
  const plan = { "Price per hour": "0.0065", "Price per month": "4", "Tenants can order this plan": true };
  await admin.save("Save plan", plan, "The plan was saved");
  await admin.visit(tenant);
  await admin.press("Edit");
  await admin.confirm("Save tenant", { "Enable ordering": true, "Monthly spending limit": "20", Disk: "3" });
  await customer.page.reload();
  await customer.press("Manage");
  const items = await customer.page.getByRole("menuitem").allInnerTexts();
  assert.deepEqual(items, ["Rename", "Edit labels", "Change protection"], "a sold server cannot be resized or deleted");
}

async function formsKeepTheChangesOfOthers() {
  await admin.visit("balance");
  await admin.fill({ "Migrations per hour": "9" });
  const policy = await rest("GET cluster/policy");
  await rest("PUT cluster/policy", { policy: { ...policy, balance: { ...policy.balance, gainPercent: 20 } } });
  await admin.save("Save policy", {}, "The policy was saved.");
  const { movesPerHour, gainPercent } = (await rest("GET cluster/policy")).balance;
  assert.deepEqual([movesPerHour, gainPercent], [9, 20]);

  await admin.visit(tenant);
  await admin.press("Edit");
  await admin.fill({ "Display name": "Mine" }, admin.dialog);
  await rest(`PATCH ${tenant}`, { tenant: { displayName: "Theirs" }, updateMask: "displayName" });
  await admin.button("Save tenant", admin.dialog).click();
  await admin.sees("Someone else has changed the same setting", { within: admin.dialog });
  await admin.button("Cancel", admin.dialog).click();
  assert.equal((await rest(`GET ${tenant}`)).displayName, "Theirs");
  await rest(`PATCH ${tenant}`, { tenant: {}, updateMask: "displayName" });

  await customer.page.reload();
  await customer.press("Manage", "Edit labels");
  await customer.fill({ Labels: "mine=1" }, customer.dialog);
  const theirs = { tenant, name: "domains/sold", metadata: { labels: { theirs: "2" } }, updateMask: "labels" };
  await rest("POST resources:setMetadata", theirs);
  await customer.confirm("Save");
  assert.deepEqual((await stored("domains"))[0].metadata?.labels, { mine: "1", theirs: "2" });
}

async function aFirewallIsCreated() {
  await customer.visit("firewalls");
  await customer.press("Create firewall");
  await customer.fill({ Name: "web", Ports: "22, 443" }, customer.dialog);
  await isSound(customer, "firewall-form");
  await customer.confirm("Create firewall");
}

async function refusedOrdersAreExplained() {
  await customer.visit("order");
  assert.doesNotMatch(await customer.main.innerText(), /hidden|huge/);
  await choose("Frankfurt");
  await isSound(customer, "order");
  await customer.page.setViewportSize(PHONE);
  await customer.fill({ Name: "sold", laptop: false });
  await isRefused("Create server", "Give an SSH key or a root password");
  await customer.fill({ laptop: true });
  await isRefused("Create server", 'The name "sold" is already in use.');
  await customer.fill({ Name: "Web shop" });
  assert.ok(await customer.main.getByRole("radio", { name: "huge" }).isDisabled(), "the plan is sold out");
  await choose("costly");
  await customer.sees(`costly: ${LARGE_AMOUNT} EUR per month`);
  await isRefused("Create server", "its spending limit is 20.00 EUR: ask support to raise");
}

async function aRepeatedOrderCreatesOneServer() {
  await choose("small");
  await customer.sees("small: 0.0065 EUR per hour, at most 4.00 EUR per month");
  await customer.fill({ backend: true, web: true, "Root password": "secret" });
  /** @param {import("playwright-core").Route} route */
  async function loseResponse(route) {
    await rest(`GET ${(await (await route.fetch()).json()).name}:wait`);
    await route.fulfill({ status: 504, json: { error: { message: "timed out" } } });
  }
  await customer.page.route("**/domains:order", loseResponse, { times: 1 });
  await isRefused("Create server", "Timed out.");
  await customer.button("Create server").dblclick();
  await customer.isNotified("Web shop is running.");
  const [, { name = "", domain = {} }, ...others] = await stored("domains");
  const { location, cloudInit, interfaces, rootLogin } = domain.spec ?? {};
  assert.deepEqual(others, []);
  assert.deepEqual(await customer.commands(), [`ssh root@${interfaces?.[0].addresses?.[0]}`]);
  assert.deepEqual(
    [location, cloudInit?.hostName, cloudInit?.sshAuthorizedKeys, interfaces?.[1].network, rootLogin],
    ["locations/fra", "web-shop", [KEY], "networks/acme--backend", true],
  );
  serverId = name.replace("domains/", "");
}

async function theServerIsChanged() {
  await customer.press("Manage", "Resize");
  await choose("Medium");
  await customer.confirm("Resize");
  await customer.isNotified("Web shop was resized.");
  await customer.press("Manage", "Rename");
  await customer.confirm("Save", { Name: MARKUP });
  await customer.press("Manage", "Edit labels");
  await customer.confirm("Save", { Labels: "role=web" });
  await customer.press("Manage", "Change protection");
  await customer.confirm("Save", { "Protect against deletion": true });
  await customer.sees("role=web");
  await customer.visit(`servers/${serverId}/firewall`);
  await customer.sees("Allow incoming TCP ports 22, 443 from anywhere");
  await customer.sees("Shared firewalls do not filter this private network.");
  await isSound(customer, "server-firewall");
  await customer.visit(`servers/${serverId}/snapshots`);
  await customer.press("Take snapshot");
  await customer.sees("each GiB costs 0.64 EUR per month. For 16 MiB, that is 0.01 EUR", { within: customer.dialog });
  await customer.button("Cancel", customer.dialog).click();
  await customer.visit(`servers/${serverId}/firewall`);
}

async function aFirewallFollowsLabels() {
  const [{ name, sharedFirewall }] = await stored("sharedFirewalls");
  const rules = sharedFirewall?.rules?.map((rule) => ({ ...rule, description: MARKUP }));
  await rest(`PATCH ${name}`, { rules });
  await customer.follow("Edit shared firewalls");
  await customer.press("Actions for web", "Edit rules and servers");
  await customer.confirm("Save firewall", { [MARKUP]: false, "Label selectors": "role=web" });
  const [changed] = await stored("sharedFirewalls");
  assert.deepEqual(changed.sharedFirewall, { rules, labelSelectors: ["role=web"] });
  assert.equal(changed.references?.length, 1);
  await isSound(customer, "firewalls");
}

async function aVolumeIsUsed() {
  // The simulated nodes cannot hot-plug a disk.
  await rest(`GET ${(await rest(`POST domains/${serverId}:stop`, {})).name}:wait`);
  await customer.visit("volumes");
  await customer.press("Create volume");
  await customer.fill({ Name: "  " }, customer.dialog);
  await customer.dialog.locator("input[name=displayName]:invalid").waitFor();
  await customer.fill({ Name: "data", Server: MARKUP }, customer.dialog);
  await customer.button("Create volume", customer.dialog).click();
  await customer.sees("Your quota for disk space is 3 GiB. You use 32 MiB, and this needs 10 GiB more.");
  await customer.confirm("Create volume", { "Size in GiB": "1" });
  await customer.isNotified("data is attached.");
  await isSound(customer, "volumes");
  for (const [item, button, notice] of [
    ["Detach", "Detach", "is detached"],
    ["Grow", "Grow volume", "has grown"],
    ["Attach", "Attach", "is attached"],
  ]) {
    await customer.press("Actions for data", item);
    await customer.confirm(button);
    await customer.isNotified(`data ${notice}.`);
  }
  await customer.sees("2 GiB");
}

/** @param {string} amount */
const cents = (amount) => (Math.round(Math.round(Number(amount) * 1e6) / 1e4) / 100).toFixed(2);

async function bothSeeTheStatement() {
  await Promise.all([customer.visit("costs"), admin.page.reload()]);
  const { total, forecast, wholeMonthCost } = await rest(`GET ${tenant}/statement`);
  for (const user of [customer, admin]) {
    await user.sees(`${cents(total)} EUR`);
    await user.sees(`${cents(forecast)} EUR of the spending limit of 20.00 EUR`);
    await user.sees(`${cents(wholeMonthCost)} EUR of the spending limit of 20.00 EUR`);
    await user.sees("Plan: medium");
    await isSound(user, "statement");
  }
  await customer.main.getByLabel("Month", { exact: true }).selectOption({ index: 3 });
  await customer.sees("No charges in this month");
}

async function aRestoreIncludesOnlyChosenVolumes() {
  const [{ name }] = await stored("volumes");
  await customer.visit(`servers/${serverId}/snapshots`);
  await customer.press("Take snapshot");
  await customer.confirm("Take snapshot", { Name: "monday" });
  await customer.isNotified("The snapshot was taken.");
  await customer.press("Actions for monday", "Restore");
  await customer.sees("Unless you select them, these keep their data: data.", { within: customer.dialog });
  await isSound(customer, "restore");
  const request = customer.page.waitForRequest(/:restore$/);
  await customer.confirm("Restore snapshot", { data: true });
  assert.deepEqual((await request).postDataJSON().volumes, [name]);
  await customer.isNotified("monday was restored.");
}

async function tokensMayOrder() {
  await Promise.all([customer.visit("api-tokens"), admin.visit("tokens")]);
  await customer.press("Create token");
  await customer.confirmForSecret("Create token", { Name: "script", "May order": true });
  await admin.press("Create token");
  await admin.confirmForSecret("Create token", { ID: "shop", Role: "Tenant", Tenant: "acme", "May order": true });
  /** @type {Api.ListTokensResponse} */
  const { tokens } = await rest("GET tokens");
  assert.deepEqual(
    tokens?.flatMap(({ name, mayOrder }) => (mayOrder ? name : [])),
    ["tokens/acme--script", "tokens/shop"],
  );
}

async function everythingIsDeleted() {
  await customer.visit(`servers/${serverId}`);
  await customer.press("Manage", "Delete");
  await customer.sees(/You also lose 10\.0\.0\.\d+\./, { within: customer.dialog });
  await customer.sees("at their usual prices: the volume data.", { within: customer.dialog });
  await customer.fill({ [`Type ${MARKUP} to confirm`]: MARKUP }, customer.dialog);
  await isRefused("Delete server", "is protected against deletion");
  await rest("POST resources:setMetadata", {
    tenant,
    name: `domains/${serverId}`,
    updateMask: "deleteProtection",
  });
  await customer.confirm("Delete server");
  await customer.isNotified(`${MARKUP} was deleted.`);
  await customer.visit("volumes");
  await customer.press("Actions for data", "Rename");
  await customer.confirm("Save", { Name: "old  data" });
  await customer.press("Actions for old data", "Delete");
  await customer.dialog.locator("input[name=confirmation]").fill("old data");
  await customer.confirm("Delete volume");
  await customer.visit("firewalls");
  await customer.press("Actions for web", "Delete");
  await customer.confirm("Delete firewall");
  const left = await Promise.all(["domains", "volumes", "sharedFirewalls"].map(stored));
  assert.deepEqual(
    left.flat().map(({ name }) => name),
    ["domains/sold"],
  );
}

const anAddressIsKept = () => keepAddress({ customer, rest, stored, isSound });
const aNatPlanIsSold = () => sellNatPlan({ admin, customer, rest, isSound });

await runParts([
  setUp,
  orderingIsOffByDefault,
  staffEnableOrdering,
  formsKeepTheChangesOfOthers,
  aFirewallIsCreated,
  refusedOrdersAreExplained,
  aRepeatedOrderCreatesOneServer,
  theServerIsChanged,
  aFirewallFollowsLabels,
  aVolumeIsUsed,
  bothSeeTheStatement,
  aRestoreIncludesOnlyChosenVolumes,
  tokensMayOrder,
  everythingIsDeleted,
  anAddressIsKept,
  aNatPlanIsSold,
]);
