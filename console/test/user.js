// @ts-check
// A person at a browser tab, who finds everything by its label.

import assert from "node:assert/strict";
import { browser, newPage } from "./browser.js";

/** @typedef {import("playwright-core").Locator} Locator */
/** @typedef {import("playwright-core").Page} Page */
/** @typedef {Record<string, string | boolean>} Fields Values by label. That of a file field is a path. */

export const MARKUP = "<img src=x onerror=alert(1)>";
export const DESKTOP = { width: 1280, height: 800 };
export const PHONE = { width: 390, height: 800 };

/** The timeout of a step in the web UI. */
const STEP_MS = 30_000;
/** The timeout of work that involves an emulated guest or its disk, such as a boot. */
export const GUEST_MS = 15 * 60_000;

/** The uncaught exceptions and violations of the Content Security Policy in all tabs. */
const problems = /** @type {string[]} */ ([]);

export class User {
  /** @param {Page} page */
  constructor(page) {
    this.page = page;
    this.dialog = page.getByRole("dialog");
    this.main = page.getByRole("main");
    this.terminal = page.locator(".viewer");
  }

  /**
   * Opens a tab that is not signed in.
   * @param {string} url
   * @param {import("playwright-core").BrowserContextOptions} [options]
   */
  static async open(url, options) {
    const page = await newPage({ reducedMotion: "reduce", viewport: DESKTOP, ...options });
    page.setDefaultTimeout(STEP_MS);
    page.on("pageerror", (error) => problems.push(`${page.url()}: ${error.stack}`));
    page.on("console", (message) => /Content Security Policy/.test(message.text()) && problems.push(message.text()));
    await page.goto(url);
    return new User(page);
  }

  close() {
    return this.page.context().close();
  }

  /** @param {string} path Such as `servers/web1`. */
  async visit(path) {
    await this.page.evaluate((path) => void (location.hash = `#/${path}`), path);
    await this.loaded();
  }

  /** Waits until nothing has been loading for a moment, because one response can lead to another request. */
  async loaded() {
    const since = await this.page.evaluateHandle(() => ({ time: performance.now() }));
    await this.page.waitForFunction(
      (since) => {
        const isBusy = !document.querySelector("h1") || /Loading…|Checking…|Connecting…/.test(document.body.innerText);
        if (isBusy) since.time = performance.now();
        return performance.now() - since.time > 300;
      },
      since,
      { polling: 100 },
    );
  }

  /**
   * @param {string} name
   * @param {Page | Locator} [within]
   */
  button(name, within = this.page) {
    return within.getByRole("button", { name, exact: true });
  }

  /**
   * Presses a button and, if it opens a menu, chooses an item.
   * @param {string} name
   * @param {string} [item]
   */
  async press(name, item) {
    await this.button(name).first().click();
    if (item) await this.page.getByRole("menuitem", { name: item, exact: true }).click();
  }

  /** @param {string} name */
  async follow(name) {
    await this.page.getByRole("link", { name, exact: true }).first().click();
    await this.loaded();
  }

  /**
   * @param {string | RegExp} text
   * @param {{ within?: Page | Locator, timeout?: number }} [options]
   */
  sees(text, { within = this.page, timeout } = {}) {
    return within.getByText(text).filter({ visible: true }).first().waitFor({ timeout });
  }

  /** @param {string} state A badge in the page's heading. */
  seesState(state) {
    return this.sees(state, { within: this.page.getByRole("heading", { level: 1 }), timeout: GUEST_MS });
  }

  /**
   * Waits for a notice and closes it. An error on the page ends the wait at once.
   * @param {string} text
   */
  async isNotified(text, timeout = STEP_MS) {
    const notice = this.page.locator(".notice").filter({ hasText: text });
    await this.#unlessError(notice, timeout);
    await notice.evaluateAll((all) => all.forEach((each) => each.querySelector("button")?.click()));
  }

  /**
   * @param {Locator} expected
   * @param {number} [timeout]
   */
  async #unlessError(expected, timeout) {
    const errors = this.page.locator(".notice.bad, form [role=alert]");
    await expected.or(errors).first().waitFor({ timeout });
    assert.deepEqual(await errors.allInnerTexts(), []);
  }

  /**
   * @param {Fields} fields
   * @param {Locator} [within]
   */
  async fill(fields, within = this.main) {
    for (const [label, value] of Object.entries(fields)) {
      const text = label.replace(/[()./]/g, "\\$&");
      const field = within.getByLabel(new RegExp(`^${text}( \\(optional\\))?\\s*$`));
      const type = await field.evaluate((/** @type {HTMLInputElement} */ input) => {
        input.closest("details:not([open])")?.querySelector("summary")?.click();
        return input.type;
      });
      if (typeof value === "boolean") await field.setChecked(value);
      else if (type === "select-one") await field.selectOption(value);
      else if (type === "file") await field.setInputFiles(value);
      else await field.fill(value);
    }
  }

  /**
   * Fills in the form of the page, submits it and waits for its notice.
   * @param {string} label
   * @param {Fields} fields
   * @param {string} notice
   */
  async save(label, fields, notice, timeout = STEP_MS) {
    await this.fill(fields);
    await this.button(label, this.main).click();
    await this.isNotified(notice, timeout);
  }

  /**
   * Fills in the open dialog, submits it and waits until it has closed.
   * @param {string} label
   * @param {Fields} [fields]
   */
  async confirm(label, fields = {}, timeout = STEP_MS) {
    await this.fill(fields, this.dialog);
    await this.button(label, this.dialog).click();
    await this.#unlessError(this.page.locator("body:not(:has(dialog))"), timeout);
  }

  /**
   * As `confirm`, for a dialog that then displays a secret, which it returns.
   * @param {string} label
   * @param {Fields} [fields]
   */
  async confirmForSecret(label, fields = {}) {
    await this.fill(fields, this.dialog);
    await this.button(label, this.dialog).click();
    const code = this.dialog.locator(".secret code");
    await this.#unlessError(code);
    const secret = await code.innerText();
    await this.confirm("Done");
    return secret;
  }

  /** The commands that the page offers for copying. */
  async commands() {
    const all = this.main.locator(".code code");
    await all.first().waitFor();
    return all.allInnerTexts();
  }

  /**
   * Types a line on the serial console, and waits for the guest's output.
   * @param {string} line
   * @param {string} output
   */
  async types(line, output) {
    await this.page.keyboard.type(`${line}\n`);
    await this.sees(output, { within: this.terminal, timeout: 4 * STEP_MS });
  }

  /** @param {string} name */
  async screenshot(name) {
    await this.loaded();
    await this.page.evaluate(() => scrollTo(0, 0));
    await this.page.screenshot({ path: `${name}.png`, fullPage: !(await this.dialog.count()) });
  }

  /** The pixels by which the page is wider than the window. */
  overflow() {
    return this.page.evaluate(() => Math.max(0, document.documentElement.scrollWidth - innerWidth));
  }
}

/**
 * Runs the parts whose names contain a word of the command line, or all of them. A failure leaves a screenshot of each
 * tab in the current folder.
 * @param {(() => Promise<void>)[]} parts
 */
export async function runParts(parts) {
  const chosen = parts.filter((part) => part.name.match(process.argv.slice(2).join("|")));
  try {
    assert.ok(chosen.length, `the parts are ${parts.map((part) => part.name).join(", ")}`);
    for (const part of chosen) {
      const began = Date.now();
      await part();
      assert.deepEqual(problems, []);
      console.log(`${part.name}: ${Math.round((Date.now() - began) / 1000)} s`);
    }
  } catch (error) {
    console.error(problems.join("\n"));
    const pages = browser.contexts().flatMap((context) => context.pages());
    await Promise.allSettled(pages.map((page, index) => page.screenshot({ path: `failed-${index}.png` })));
    throw error;
  } finally {
    await browser.close();
  }
}
