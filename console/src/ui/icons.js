// @ts-check
// Line icons on a grid of 24 by 24. They are decorative: a text always accompanies them.

import { html } from "./view.js";

const CIRCLE = "M12 3a9 9 0 1 0 0 18 9 9 0 0 0 0-18";

const PATHS = {
  activity: "M3 12h4l3-8 4 16 3-8h4",
  alert: "M12 4 2.5 20h19zM12 10v4m0 3v.01",
  archive: "M3 4h18v5H3zM5 9v11h14V9m-9 4h4",
  back: "m14 6-6 6 6 6",
  bell: "M4 17h16l-2-3v-4a6 6 0 0 0-12 0v4zm6 3.5h4",
  chart: "M4 4v16h16M8 15l4-5 3 3 5-6",
  check: "m5 12.5 4.5 4.5L19 7.5",
  clock: `${CIRCLE}m0 4v5l3 2`,
  close: "M6 6l12 12M18 6 6 18",
  copy: "M9 9h11v11H9zM5 15H4V4h11v1",
  disc: `${CIRCLE}m0 7a2 2 0 1 0 0 4 2 2 0 0 0 0-4`,
  down: "m6 9 6 6 6-6",
  globe: `${CIRCLE}M3 12h18M12 3c-5 5-5 13 0 18 5-5 5-13 0-18`,
  help: `${CIRCLE}M9.5 9.5a2.5 2.5 0 1 1 4 2c-1 .7-1.5 1-1.5 2m0 3v.01`,
  home: "m4 11 8-7 8 7v9h-5v-6H9v6H4z",
  info: `${CIRCLE}m0 8v5m0-8v.01`,
  key: "M8 12a4 4 0 1 0 0 8 4 4 0 0 0 0-8m3 1 9-9m-4 4 3 3",
  leave: "M10 4H5v16h5m5-12 4 4-4 4m4-4H9",
  list: "M9 6h11M9 12h11M9 18h11M4 6h.01M4 12h.01M4 18h.01",
  lock: "M5 11h14v9H5zm3 0V8a4 4 0 0 1 8 0v3",
  menu: "M4 6h16M4 12h16M4 18h16",
  more: "M5 11.5v1m7-1v1m7-1v1",
  network: "M9 3h6v5H9zM3 16h6v5H3zm12 0h6v5h-6zM12 8v4m-6 4v-4h12v4",
  node: "M6 6h12v12H6zm4 4h4v4h-4zM9 3v3m6-3v3M9 18v3m6-3v3M3 9h3m-3 6h3m12-6h3m-3 6h3",
  pin: "M12 21c-4-4-7-7-7-11a7 7 0 0 1 14 0c0 4-3 7-7 11m0-13a2 2 0 1 0 0 4 2 2 0 0 0 0-4",
  plus: "M12 5v14M5 12h14",
  power: "M12 3v9M7 6.5a8 8 0 1 0 10 0",
  scales: "M12 4v16m-4 0h8M5 7h14M5 7l-3 7a3 3 0 0 0 6 0zm14 0-3 7a3 3 0 0 0 6 0z",
  search: "M11 4a7 7 0 1 0 0 14 7 7 0 0 0 0-14m5 12 4 4",
  server: "M4 4h16v7H4zm0 9h16v7H4zm4-5.5h.01M8 16.5h.01",
  settings: "M4 7h9m4 0h3M4 17h3m4 0h9M15 5a2 2 0 1 0 0 4 2 2 0 0 0 0-4M9 15a2 2 0 1 0 0 4 2 2 0 0 0 0-4",
  shield: "M12 3 4 6v6c0 4 3 7.5 8 9 5-1.5 8-5 8-9V6z",
  tag: "M3 4h8l10 10-7 7L3 11zm4.5 4h.01",
  terminal: "m5 7 5 5-5 5m8 0h6",
  up: "m6 15 6-6 6 6",
  users: "M9 4a4 4 0 1 0 0 8 4 4 0 0 0 0-8M2 20c1-6 13-6 14 0m0-15c3 1 3 5 0 6m3 5c2 1 3 2 3 4",
  wrench: "M15 3a6 6 0 0 0-5.5 8.5L3 18l3 3 6.5-6.5A6 6 0 0 0 21 8l-4 3-3-1-1-3z",
};

/** @typedef {keyof typeof PATHS} IconName */

/** @param {IconName} name */
export const Icon = (name) =>
  html`<svg class="icon ${name}-icon" viewBox="0 0 24 24" aria-hidden="true"><path d=${PATHS[name]} /></svg>`;
