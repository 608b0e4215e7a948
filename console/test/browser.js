// The machine's Chromium, for the console at DROVER_URL.

import { execSync } from "node:child_process";
import { chromium } from "playwright-core";

export const browser = await chromium.launch({
  executablePath: execSync("command -v chromium").toString().trim(),
  args: ["--no-proxy-server", "--disable-gpu", "--disable-quic", "--disable-sync"],
});

/** A page with an empty cache. The lab's certificates are its own authority's. */
export async function newPage(options = {}) {
  const defaults = { baseURL: process.env.DROVER_URL, ignoreHTTPSErrors: true, viewport: { width: 1280, height: 800 } };
  return (await browser.newContext({ ...defaults, ...options })).newPage();
}
