// @ts-check
// Runs the test identity provider for as long as this process, and registers it with the cluster.

import assert from "node:assert/strict";
import { execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { createInterface } from "node:readline";
import { fileURLToPath } from "node:url";
import { User } from "./user.js";

/** The client's address in the lab, which the controllers reach too. */
const ADDRESS = "10.77.0.1";
const PROGRAM = fileURLToPath(new URL("../../e2e/clients/oidc/provider.js", import.meta.url));
const [CERTIFICATE, KEY] = ["provider.pem", "provider.key"];
const NAME = "Example ID";

/** Returns the issuer's URL. */
async function start() {
  const request = `req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 1 -subj /CN=provider
    -addext subjectAltName=IP:${ADDRESS} -addext basicConstraints=critical,CA:FALSE -keyout ${KEY} -out ${CERTIFICATE}`;
  execFileSync("openssl", request.split(/\s+/), { stdio: "pipe" });
  const redirectUrl = new URL("/", process.env.DROVER_URL).href;
  const words = [PROGRAM, "--redirect-url", redirectUrl, "--listen", ADDRESS, "--cert", CERTIFICATE, "--key", KEY];
  const provider = spawn(process.execPath, words, { stdio: ["ignore", "pipe", "inherit"] });
  process.on("exit", () => provider.kill());
  const lines = createInterface(provider.stdout);
  const [line] = await once(lines, "line", { signal: AbortSignal.timeout(60_000) });
  assert.match(line, /^ready /);
  // Neither keeps this process alive.
  provider.unref();
  /** @type {import("node:net").Socket} */ (provider.stdout).unref();
  return line.slice("ready ".length);
}

/** The only use of the admin token. Returns the issuer's URL. */
export async function registerProvider() {
  const issuer = await start();
  const installer = await User.open("/#/settings/sign-in");
  await installer.fill({ Token: process.env.DROVER_TOKEN ?? "" });
  await installer.press("Sign in");
  const settings = {
    "Issuer URL": issuer,
    "Name on the sign-in button": NAME,
    "Client ID": "drover",
    "Client secret": "test-client-secret",
    "CA certificates": readFileSync(CERTIFICATE, "utf8"),
    Group: "admins",
    Role: "Administrator",
  };
  await installer.save("Test and save", settings, "The identity provider was saved.");
  await installer.close();
  return issuer;
}

/** @param {string} login An account of the provider. */
export async function signInAs(login) {
  const user = await User.open("/");
  await user.press(`Sign in with ${NAME}`);
  await user.fill({ User: login, Password: "test-password" }, user.page.locator("form[method=post]"));
  await user.press("Sign in");
  return user;
}
