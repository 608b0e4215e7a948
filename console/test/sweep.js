// @ts-check
// Visits every page that a user has, and checks the qualities that all pages must have.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { createRequire } from "node:module";
import { DESKTOP, PHONE } from "./user.js";

/** @typedef {import("./user.js").User} User */

const AXE = readFileSync(createRequire(import.meta.url).resolve("axe-core/axe.min.js"), "utf8");

/** The last one remains in force. */
const LOOKS = /** @type {const} */ ([
  { name: "phone", viewport: PHONE, colorScheme: "dark" },
  { name: "desktop", viewport: DESKTOP, colorScheme: "light" },
]);

const BROKEN_TEXT = /\bundefined\b|\bNaN\b|\[object |Invalid Date|Page not found|Something went wrong/;
/** Also matches the prefix of a tenant's resources, and the names of the API's constants. */
const INTERNAL_TERMS =
  /(?<!-)\b([Dd]omain|[Nn]ode|[Tt]enant|[Cc]luster|[Cc]ontroller|[Oo]peration|[Gg]uest|Drover|vpsctl)s?\b|\w--\w|\b[A-Z]+_[A-Z]+\b/;

/** Among customers, only those who can order have volumes. */
const FORBIDDEN = {
  staff: [BROKEN_TEXT],
  ordering: [BROKEN_TEXT, INTERNAL_TERMS],
  customer: [BROKEN_TEXT, INTERNAL_TERMS, /(?<!-)\b[Vv]olumes?\b/],
};

/** @param {User} user */
async function accessibilityFindings({ page }) {
  if (!(await page.evaluate("'axe' in window"))) await page.evaluate(AXE);
  /** @type {import("axe-core").Result[]} */
  const violations = await page.evaluate("axe.run({ resultTypes: ['violations'] }).then((all) => all.violations)");
  return violations
    .filter(({ impact }) => impact === "serious" || impact === "critical")
    .map(({ help, nodes }) => `${help}: ${nodes[0].html}`);
}

/**
 * @param {User} user
 * @param {RegExp[]} forbidden
 */
async function findings(user, forbidden) {
  const { page } = user;
  // The guest's own output may contain any word.
  const [output = ""] = await user.terminal.allInnerTexts();
  const text = `${await page.title()}\n${await page.locator("body").innerText()}`.replace(output.trim(), "");
  const overflow = await user.overflow();
  return [
    ...(await accessibilityFindings(user)),
    ...(await page.getByRole("alert").allInnerTexts()),
    ...text.split("\n").filter((line) => forbidden.some((pattern) => pattern.test(line))),
    ...(overflow ? [`${overflow} pixels too wide`] : []),
    ...((await page.locator("img[src=x]").count()) ? ["text became markup"] : []),
  ];
}

/**
 * Checks the open page on a phone and a desktop, and leaves a screenshot of each.
 * @param {User} user
 * @param {keyof typeof FORBIDDEN} audience
 * @param {string} title
 */
export async function pageFindings(user, audience, title) {
  const found = [];
  for (const { name, viewport, colorScheme } of LOOKS) {
    await user.page.setViewportSize(viewport);
    await user.page.emulateMedia({ colorScheme });
    await user.screenshot(`${audience}-${name}-${title.replace(/\W+/g, "-")}`);
    found.push(...(await findings(user, FORBIDDEN[audience])).map((finding) => `${title} (${name}): ${finding}`));
  }
  return found;
}

/**
 * Checks the sidebar's pages, the given ones and all their tabs, and leaves screenshots of each.
 * @param {User} user
 * @param {"staff" | "customer"} audience
 * @param {string[]} others
 */
export async function sweep(user, audience, others) {
  const { page } = user;
  /** @param {string} selector */
  const paths = (selector) =>
    page
      .locator(selector)
      .evaluateAll((/** @type {HTMLAnchorElement[]} */ links) => links.map((link) => link.hash.slice(2)));
  const pages = new Set([...(await paths(".sidebar a[href^='#/']")), ...others]);
  const seenTabs = new Set();
  const found = [];
  for (const path of pages) {
    if (seenTabs.has(path)) continue;
    await user.visit(path);
    for (const tab of await paths(".tabs a")) pages.add(tab);
    for (const tab of await paths(".tabs [aria-current=true]")) seenTabs.add(tab);
    found.push(...(await pageFindings(user, audience, path)));
  }
  assert.deepEqual(found, []);
}
