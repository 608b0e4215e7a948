// @ts-check
// An administrator takes an empty cluster to its first sale in the browser, and the customer then helps themselves.
// IMAGE_FILE is a Debian cloud image. BUCKET_FLAGS has the flags of `vpsctl backup target create` for an S3 bucket, one
// per line. Words on the command line choose parts by their names. A later run in the same folder, where the SSH keys
// and screenshots are, can continue with any part.

import assert from "node:assert/strict";
import { readFileSync, writeFileSync } from "node:fs";
import { registerProvider, signInAs } from "./identity-provider.js";
import { eventually, isReachable, publicKey, ssh } from "./ssh.js";
import { sweep } from "./sweep.js";
import { DESKTOP, GUEST_MS, MARKUP, PHONE, runParts, User } from "./user.js";

const SERVER = "servers/web1";
const PERSON = "ada@example.com";
const LETTER = "The only copy of an important letter";
/** The time within which a change of the firewall must have reached the host. */
const FIREWALL_MS = 60_000;

const LOGO = `<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 32 32"><rect width="32" height="32" rx="8"
  fill="#4f46e5"/><path d="M7 23 14 10l4 7 2-3 5 9z" fill="#fff"/></svg>`;

const issuer = await registerProvider();
const admin = await signInAs("ada");
await admin.sees(PERSON);

/** @type {User | undefined} */
let customerTab;

/**
 * The customer's tab, at a page. If none is open, the administrator sends a sign-on link.
 * @param {string} path
 */
async function customerAt(path) {
  if (!customerTab || customerTab.page.isClosed()) {
    await admin.visit("tenants/acme");
    await admin.press("Sign-on link");
    customerTab = await User.open(await admin.confirmForSecret("Create link"));
    await customerTab.sees("web1");
  }
  await customerTab.visit(path);
  return customerTab;
}

/** The login that the server's overview suggests. */
async function suggestedLogin() {
  const [command] = await (await customerAt(SERVER)).commands();
  const [, user, address] = command.match(/^ssh (\w+)@(10\.78\.0\.1\d\d)$/) ?? assert.fail(command);
  return { user, address, key: "desktop-key" };
}

/** @param {import("./ssh.js").Login} login */
const becomesUnreachable = (login) => eventually(FIREWALL_MS, async () => assert.ok(!(await isReachable(login))));

/** @param {string} title A step of the checklist. */
const isDone = (title) => admin.sees("Done", { within: admin.main.getByRole("listitem").filter({ hasText: title }) });

async function aPersonWithoutARoleIsRefused() {
  const eve = await signInAs("eve");
  await eve.sees(/role/, { within: eve.page.getByRole("alert") });
  await eve.screenshot("sign-in-refused");
  await eve.close();
}

async function setUpTheNetwork() {
  await admin.sees("Sell your first VPS");
  await admin.screenshot("checklist");
  await isDone("Join a node");
  await admin.follow("Create network");
  const network = { ID: "lan", "IPv4 subnet": "10.78.0.0/24", Ranges: "10.78.0.100-10.78.0.199" };
  await admin.save("Create network", network, "The network was created.");
  await isDone("Create a network");
}

async function setUpTheImage() {
  await admin.press("Add image", "Upload a file");
  const image = { File: process.env.IMAGE_FILE ?? "", ID: "debian13", Title: "Debian 13", "Default user": "debian" };
  await admin.confirm("Upload image", { ...image, "Visible to": "All tenants" }, GUEST_MS);
  await isDone("Add an image");
}

async function setUpTheLocation() {
  await admin.press("Create location");
  await admin.confirm("Create location", { ID: "fra", "Display name": "Frankfurt", host1: true, host2: true });
  await isDone("Create a location");
}

async function setUpTheBackupTarget() {
  const flags = process.env.BUCKET_FLAGS?.split("\n") ?? [];
  const flag = (/** @type {string} */ name) => flags[flags.indexOf(`--${name}`) + 1];
  await admin.press("Add backup target");
  const [download] = await Promise.all([admin.page.waitForEvent("download"), admin.press("Generate and download key")]);
  assert.match(readFileSync(await download.path(), "utf8"), /^drover-secret-[0-9a-f]+$/m);
  await admin.confirm("Test and add", {
    ID: "offsite",
    Endpoint: flag("endpoint"),
    "Access key ID": flag("access-key"),
    "Secret access key": readFileSync(flag("secret-key-file"), "utf8"),
    Bucket: flag("bucket"),
    "I have stored the key file outside the cluster": true,
  });
  await isDone("Add a backup target");
}

async function setUpRescueAndBranding() {
  await admin.press("Choose rescue image");
  await admin.confirm("Save rescue image", { "Rescue image": "images/debian13" });
  await isDone("Choose a rescue image");
  await admin.follow("Set branding");
  writeFileSync("logo.svg", LOGO);
  await admin.fill({ Logo: "logo.svg" });
  await admin.button("Remove logo").waitFor();
  const branding = { "Company name": "Summit Hosting", Colour: "#4f46e5", "Support link": "mailto:help@example.com" };
  await admin.save("Save branding", branding, "The branding was saved.");
  await isDone("Set your branding");
}

async function setUpThePlan() {
  await admin.follow("Create plan");
  const plan = {
    ID: "small",
    "Display name": "Small",
    Memory: "512",
    "Unit of Memory": "MiB",
    Disk: "1",
    "Monthly allowance": "1",
    "Block outgoing mail": true,
    "Backup target": "offsite",
    // Without a schedule, no automatic backup competes with the customer's.
    "Back up every": "",
  };
  await admin.save("Create plan", plan, "The plan was created.");
  await isDone("Create a plan");
}

async function setUpTheTenant() {
  await admin.press("Create tenant");
  await admin.confirm("Create tenant", { ID: "acme", "Display name": "Acme Ltd", "Billing ID": "client-1042" });
  await isDone("Create a tenant");
}

async function theFirstVpsIsSold() {
  await admin.follow("Order VPS");
  await admin.sees("in stock");
  const order = { "Host name": "web1.example.com", "SSH keys": await publicKey("desktop-key"), "Domain ID": "web1" };
  await admin.save("Order VPS", order, "web1 is running.", GUEST_MS);
  await admin.sees("Frankfurt");
  await admin.visit("audit?q=OrderDomain");
  await admin.sees(PERSON, { within: admin.main.getByRole("row").filter({ hasText: "OrderDomain" }) });
}

async function theCustomerSeesThePlanName() {
  for (const path of ["servers", SERVER]) await (await customerAt(path)).sees(/^Small$/);
}

async function noTabIsHidden() {
  const { page, main } = await customerAt(`${SERVER}/reinstall`);
  assert.deepEqual(await main.locator(".tabs [aria-current=true]").allInnerTexts(), ["System", "Reinstall"]);
  for (const viewport of [PHONE, { ...DESKTOP, width: 1200 }, DESKTOP]) {
    await page.setViewportSize(viewport);
    const hidden = await main
      .locator(".tabs")
      .evaluateAll((bars) => bars.map((bar) => bar.scrollWidth - bar.clientWidth));
    assert.deepEqual(hidden, [0, 0], `at ${viewport.width} pixels`);
  }
}

async function anUnknownUserIsNotGuessed() {
  for (const user of ["", "debian"]) {
    await admin.visit("images");
    await admin.press("Actions for debian13", "Edit details");
    await admin.confirm("Save image", { "Default user": user });
    const customer = await customerAt("servers");
    await customer.follow("web1");
    await customer.sees("Debian 13");
    assert.equal((await customer.main.innerText()).match(/ssh (\S*)@/)?.[1], user || undefined);
  }
}

async function theCustomerLogsIn() {
  const login = await suggestedLogin();
  assert.equal(await eventually(GUEST_MS, () => ssh(login, "hostname --short")), "web1");
}

async function aLockOutIsDiagnosedAndFixed() {
  const login = await suggestedLogin();
  assert.ok(await isReachable(login));
  const customer = await customerAt(`${SERVER}/firewall`);
  await customer.press("Add rule");
  await customer.save("Save firewall", { Action: "Block", Ports: "22" }, "The firewall was saved.");
  await becomesUnreachable(login);

  await customer.follow("Overview");
  await customer.follow("Why can't I reach my server?");
  await customer.sees("1 problem found");
  await customer.sees(/Rule 1 of the server's firewall \w+ connections to TCP port 22/);
  await customer.screenshot("diagnosis");
  await customer.press("Remove rule");
  await customer.confirm("Remove rule");
  await customer.sees("No problems found");
  await eventually(FIREWALL_MS, () => ssh(login, "true"));
}

async function aFileIsRecoveredFromABackup() {
  const login = await suggestedLogin();
  await ssh(login, `echo ${LETTER} > letter && sync`);
  const customer = await customerAt(`${SERVER}/backups`);
  await customer.press("Create backup");
  await customer.isNotified("The backup is complete.", GUEST_MS);
  await ssh(login, "shred --remove letter && sync");

  await customer.press("Recover files");
  await customer.confirm("Mount backup");
  await customer.isNotified("The backup is mounted.", GUEST_MS);
  await customer.screenshot("backup-mounted");
  const [list, mount, unmount] = await customer.commands();
  const partition = await eventually(60_000, async () => {
    const disks = await ssh(login, list);
    return disks.match(/(vd[a-z]1) +\S+ +1 +ext4$/)?.[1] ?? assert.fail(disks);
  });
  const copy = `cp /mnt/home/${login.user}/letter .`;
  const steps = [`sudo ${mount.replace("vdc1", partition)}`, copy, `sudo ${unmount}`, "cat letter"];
  assert.equal(await ssh(login, steps.join(" && ")), LETTER);
  await customer.press("Eject backup");
  await customer.confirm("Eject backup");
  await customer.isNotified("The backup was ejected.", GUEST_MS);
}

async function theGraphsHaveData() {
  const customer = await customerAt(`${SERVER}/graphs`);
  for (const period of ["Live", "Hour", "Day", "Month"]) {
    await customer.follow(period);
    for (const title of ["CPU", "Memory", "Network", "Disk", "Packets"]) {
      const graph = customer.main.getByRole("figure").filter({ hasText: title });
      // In the other periods, the guest may have been idle, or its averages may round to zero.
      await customer.sees(period === "Hour" ? /peak [\d.]*[1-9]/ : /peak \d/, { within: graph });
    }
  }
}

async function theAbuseDeskIsolatesTheVps() {
  const login = await suggestedLogin();
  await admin.visit("abuse");
  await admin.fill({ "IP address": login.address });
  await admin.press("Look up");
  await admin.sees("client-1042");
  await admin.screenshot("abuse-desk");
  await admin.press("Isolate web1");
  await admin.confirm("Isolate", { Reason: MARKUP });
  await becomesUnreachable(login);

  const customer = await customerAt(`${SERVER}/diagnosis`);
  await customer.sees(`Reason: ${MARKUP}`);
  await customer.sees("Your provider has disconnected the server from the network.");
  await customer.screenshot("isolated");
  await customer.follow("Console");
  await customer.sees("Connected.");
  const name = `visitor${Date.now()}`;
  await customer.types(name, name);

  await admin.press("End isolation web1");
  await admin.confirm("End isolation");
  await eventually(FIREWALL_MS, () => ssh(login, "true"));
}

async function theRescueSystemAcceptsItsPassword() {
  const { address } = await suggestedLogin();
  const customer = await customerAt(`${SERVER}/rescue`);
  await customer.press("Start rescue system");
  const password = await customer.confirmForSecret("Restart in rescue mode", { Image: "Standard rescue system" });
  await customer.isNotified("The rescue system is running.", GUEST_MS);
  await customer.screenshot("rescue");
  const login = { user: "root", address, password };
  const [list, mount] = await customer.commands();
  const disks = await eventually(GUEST_MS, () => ssh(login, list));
  const partition = disks.match(/(vd[b-z]1) +\S+ +ext4 *$/m)?.[1] ?? assert.fail(disks);
  assert.equal(await ssh(login, `${mount.replace("vdb1", partition)} && cat /mnt/home/*/letter`), LETTER);
}

/** The reinstall also ends the rescue, which saves a boot. The key's comment selects the image's quick init. */
async function aReinstallOutlivesItsTab() {
  const login = { ...(await suggestedLogin()), user: "debian", key: "quick-boot" };
  const customer = await customerAt("ssh-keys");
  await customer.press("Add SSH key");
  await customer.confirm("Add SSH key", { "Public key": await publicKey(login.key), Name: `Laptop ${MARKUP}` });
  await customer.visit(`${SERVER}/reinstall`);
  await customer.main.getByRole("radio", { name: "Debian 13" }).check();
  await customer.main.getByRole("checkbox", { name: `Laptop ${MARKUP}` }).check();
  await customer.press("Reinstall");
  await customer.confirm("Erase and reinstall", { "Type web1 to confirm": "web1" });
  await customer.close();
  assert.equal(await eventually(GUEST_MS, () => ssh(login, "hostname --short && ls")), "web1");
}

/** The following parts check that this remains text on every page. */
async function namesContainMarkup() {
  const name = { "Display name": MARKUP };
  await admin.visit("settings/branding");
  await admin.save("Save branding", { "Company name": MARKUP }, "The branding was saved.");
  await admin.visit("plans/small");
  await admin.save("Save plan", name, "The plan was saved");
  await admin.visit("locations");
  await admin.press("Actions for fra", "Edit");
  await admin.confirm("Save location", name);
  await admin.visit("images");
  await admin.press("Actions for debian13", "Edit details");
  await admin.confirm("Save image", { Title: MARKUP });
  await admin.visit("tenants/acme");
  await admin.press("Edit");
  await admin.confirm("Save tenant", name);
  await admin.sees(MARKUP, { within: admin.main });
}

async function everyCustomerPageIsSound() {
  await sweep(await customerAt("servers"), "customer", [SERVER, "search?q=web"]);
}

async function everyStaffPageIsSound() {
  const webhook = `hook-${Date.now()}`;
  await admin.visit("webhooks");
  await admin.press("Create webhook");
  await admin.confirmForSecret("Create webhook", { ID: webhook, URL: issuer, "Event reasons": "DOMAIN_SUSPENDED" });
  await admin.visit("operations");
  const operation = await admin.main.locator("a[href^='#/operations/']").first().getAttribute("href");
  const details = [SERVER, "tenants/acme", "plans/small", "networks/lan", "nodes/host1", `webhooks/${webhook}`];
  const forms = ["order", "plans/_new", "networks/_new"];
  await sweep(admin, "staff", [...details, ...forms, "search?q=1", String(operation).slice(2)]);
  await admin.visit("webhooks");
  await admin.press(`Actions for ${webhook}`, "Delete");
  await admin.confirm("Delete webhook");
}

await runParts([
  aPersonWithoutARoleIsRefused,
  setUpTheNetwork,
  setUpTheImage,
  setUpTheLocation,
  setUpTheBackupTarget,
  setUpRescueAndBranding,
  setUpThePlan,
  setUpTheTenant,
  theFirstVpsIsSold,
  theCustomerSeesThePlanName,
  noTabIsHidden,
  anUnknownUserIsNotGuessed,
  theCustomerLogsIn,
  aLockOutIsDiagnosedAndFixed,
  aFileIsRecoveredFromABackup,
  theGraphsHaveData,
  theAbuseDeskIsolatesTheVps,
  theRescueSystemAcceptsItsPassword,
  aReinstallOutlivesItsTab,
  namesContainMarkup,
  everyCustomerPageIsSound,
  everyStaffPageIsSound,
]);
