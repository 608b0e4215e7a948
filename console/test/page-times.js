// Prints the milliseconds until each page shows its data. The argument is the number of runs. The first line of a run
// is for a browser with an empty cache; the others are for following a link.

import { browser, newPage } from "./browser.js";

const DETAILS = ["servers/customer-000042", "servers?q=customer-0999", "search?q=customer-099999", "tenants/t1"];

/** Runs in the page. Resolves with the time of the first frame that has a new heading and no loading indicator. */
function shown(hash) {
  const began = hash ? performance.now() : 0;
  const before = document.querySelector("main h1");
  if (hash) location.hash = hash;
  return new Promise((resolve, reject) => {
    let calmSince;
    function check() {
      const heading = document.querySelector("main h1");
      const now = performance.now();
      if (now - began > 30_000) reject(new Error(`${hash} did not load`));
      else if (!heading || heading === before || document.querySelector("main .loading")) calmSince = undefined;
      // A part of a page can begin to load when another has finished.
      else if (now - (calmSince ??= now) > 200) return resolve(calmSince - began);
      requestAnimationFrame(check);
    }
    check();
  });
}

for (let run = 0; run < Number(process.argv[2]); run++) {
  const page = await newPage();
  await page.addInitScript((token) => sessionStorage.setItem("token", token), process.env.DROVER_TOKEN);
  await page.goto("/", { waitUntil: "commit" });
  console.log(`${await page.evaluate(shown)} first page, empty cache`);
  const sections = await page.locator("nav a[href^='#/']").evaluateAll((links) => links.map((link) => link.hash));
  for (const hash of [...DETAILS.map((path) => `#/${path}`), ...new Set(sections)]) {
    await page.evaluate(shown, "#/missing");
    const time = await page.evaluate(shown, hash);
    const hasError = await page.locator("main [role=alert]").count();
    console.log(`${time} ${hash.slice(2)}${hasError ? " WITH AN ERROR" : ""}`);
  }
  await page.context().close();
}
await browser.close();
