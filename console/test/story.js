// An operator and a customer use the console of a lab's cluster, finding everything by its words on the page.
// Leaves screenshots in the current folder. Expects small guests on host1, and `desktop`, which has a screen.
// Words on the command line choose parts of the story by their names.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { writeFileSync } from "node:fs";
import { GUEST_MS, PHONE, runParts, User } from "./user.js";

const vpsctl = (...words) => JSON.parse(execFileSync("vpsctl", ["-o", "json", ...words]));
let user;

async function open(path, options) {
  await user?.close();
  user = await User.open(path, options);
}

async function shoot(name) {
  await user.screenshot(name);
  assert.equal(await user.overflow(), 0, `${name} is too wide`);
}

const link = (name) => user.page.getByRole("link", { name, exact: true }).first();
const listedNames = () => user.page.locator("td[data-label=Name] a").allTextContents();

async function tabTo(target) {
  await target.waitFor();
  for (let presses = 0; !(await target.evaluate((element) => element === document.activeElement)); presses++) {
    assert.ok(presses < 80, "the keyboard does not reach it");
    // The menu precedes the page, whose tables grow with the cluster's history.
    const isBehind = await target.evaluate(
      (element) => element.compareDocumentPosition(document.activeElement) === Node.DOCUMENT_POSITION_FOLLOWING,
    );
    await user.page.keyboard.press(isBehind ? "Shift+Tab" : "Tab");
  }
}

async function enter(target) {
  await tabTo(target);
  await user.page.keyboard.press("Enter");
}

async function signIn(token) {
  await user.fill({ Token: token });
  await user.page.keyboard.press("Enter");
}

async function anOperatorDrainsAHostByKeyboard() {
  await open("/#/nodes");
  await signIn("wrong");
  await user.sees("This token is unknown, expired or revoked.");
  await signIn(vpsctl("token", "create", "alice", "--role", "operator").secret);
  await user.sees("CPU wait");
  await user.visit("capacity/drains");
  await user.sees(/\d+ % load/);
  await shoot("drainable");
  await enter(link("host1"));
  await enter(user.button("Drain…"));
  await user.sees("Estimated duration:");
  await shoot("drain-plan");
  await enter(user.button("Start drain"));
  await user.sees("migrated, downtime", { timeout: GUEST_MS });
  await shoot("drain");
  await user.sees("host1 was drained", { timeout: GUEST_MS });
  assert.equal(vpsctl("node", "show", "host1").domain_count, 0);
  await enter(link("its page"));
  await enter(user.button("Return to service"));
  await user.button("Drain…").waitFor();
  await enter(link("Activity"));
  await user.sees(/host1 → host\d/);
  await shoot("activity");
  await enter(link("Events"));
  await user.sees("Drain finished");
  await user.page.keyboard.type("/DESK\n");
  await user.sees("Search for “DESK”");
  await shoot("search");
  assert.deepEqual(await listedNames(), ["desktop"]);
}

async function anAdministratorSeesAScreen() {
  await open("/#/domains/desktop/screen", { colorScheme: "dark" });
  await signIn(process.env.DROVER_TOKEN);
  await user.press("Start");
  await user.page.waitForFunction(
    () => {
      const canvas = document.querySelector(".viewer canvas");
      const pixels = canvas?.width && canvas.getContext("2d").getImageData(0, 0, canvas.width, canvas.height).data;
      return pixels && pixels.filter((value, at) => at % 4 === 0 && value > 100).length > 500;
    },
    null,
    { polling: 2000, timeout: GUEST_MS },
  );
  await shoot("screen-dark");
  await user.press("Power", "Power off");
  await user.confirm("Power off");
  await user.seesState("Stopped");
  await user.sees("This is the end of its last run.");
}

async function aWindowsIsoIsOfferedItsSettings() {
  // Only the volume descriptor of such a medium.
  const iso = Buffer.alloc(1 << 20);
  iso.write("\x01CD001", 32768);
  iso.write("MICROSOFT CORPORATION", 32768 + 318);
  writeFileSync("setup.iso", iso);
  vpsctl("image", "import", "setup", "--file", "setup.iso", "--visibility", "public");
  vpsctl("domain", "create", "office", "--memory", "256MiB", "--disk", "size=16MiB", "--network", "lan", "--stopped");
  await open("/#/domains/office/iso");
  await signIn(process.env.DROVER_TOKEN);
  await user.press("Mount setup");
  await user.isNotified("setup is mounted.", GUEST_MS);
  await user.sees("This ISO installs Windows");
  await shoot("windows-iso");
  await user.press("Set up for Windows");
  await user.confirm("Change and start", { Disks: "Compatible (SATA)" });
  await user.isNotified("office has started with the new settings.", GUEST_MS);
  const { spec } = vpsctl("domain", "show", "office");
  assert.deepEqual([spec.guest_system, spec.boot.firmware, spec.tpm], ["windows", "uefi", true]);
  assert.deepEqual([spec.disks[0].bus, spec.interfaces[0].model], ["sata", null]);
  vpsctl("domain", "delete", "office", "--force");
  vpsctl("image", "delete", "setup", "--yes");
}

async function aCustomerComesByALinkOnAPhone() {
  const hardware = ["--memory", "512MiB", "--disk", "image=debian13,size=1GiB", "--network", "lan"];
  vpsctl("domain", "create", "shop", ...hardware, "--label", "tenant=acme", "--host-name", "shop", "--stopped");
  const { path } = vpsctl("vps", "link", "shop");
  await open(path, { viewport: PHONE, hasTouch: true });
  await user.follow("System");
  await user.press("Set password");
  await user.confirm("Set password", { "New password": "secret" });
  await user.isNotified("The password takes effect", GUEST_MS);
  await user.press("Start");
  await user.seesState("Running");
  await user.follow("Console");
  await user.sees("shop login:", { timeout: GUEST_MS });
  await user.types("root", "Password:");
  await user.types("secret", "root@shop:~#");
  await user.types("echo sum=$((40 + 2))", "sum=42");
  await shoot("phone-console");
  await user.page.keyboard.press("Shift+Escape");
  await tabTo(user.button("Ctrl+C"));
  await user.follow("Backups");
  await user.follow("Snapshots");
  await user.press("Take snapshot");
  await user.confirm("Take snapshot", { Name: "first" });
  await user.isNotified("The snapshot was taken.", GUEST_MS);
  await user.press("Menu");
  assert.deepEqual(await user.page.locator(".sidebar a[href^='#/']").allInnerTexts(), ["Servers"]);
  await user.follow("Servers");
  await shoot("phone-servers");
  assert.deepEqual(await listedNames(), ["shop"]);
  await user.visit("servers/desktop");
  await user.sees("There is no server “desktop”");
  await open(path);
  await user.sees("was already used");
}

await runParts([
  anOperatorDrainsAHostByKeyboard,
  anAdministratorSeesAScreen,
  aWindowsIsoIsOfferedItsSettings,
  aCustomerComesByALinkOnAPhone,
]);
