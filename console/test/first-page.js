// Prints the milliseconds from the first request to the frame that shows the hosts, as often as the argument says.

import { browser, newPage } from "./browser.js";

for (let run = 0; run < Number(process.argv[2]); run++) {
  const page = await newPage();
  await page.addInitScript((token) => sessionStorage.setItem("token", token), process.env.DROVER_TOKEN);
  await page.goto("/", { waitUntil: "commit" });
  const shown = await page.waitForFunction(() => document.querySelector("section.card") && performance.now());
  console.log(String(await shown.jsonValue()));
  await page.context().close();
}
await browser.close();
