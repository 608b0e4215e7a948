// @ts-check
// Addresses of pages: `#/SECTION/ID/TAB?QUERY`.

import { useState } from "preact/hooks";
import { useEvent } from "./view.js";

/** @typedef {{ id: string, tab: string, query: URLSearchParams }} PageProps */
/**
 * @typedef {object} Section
 * @property {string} path The first part of the address.
 * @property {string} [title] The link in the sidebar. A section without a title has none.
 * @property {string} [group] The heading above that link.
 * @property {import("./icons.js").IconName} [icon]
 * @property {Api.Method} [needs] The call that the caller must be permitted to make.
 * @property {(props: PageProps) => import("./view.js").View} page
 * @property {(props: PageProps) => import("./view.js").View} [detail] The page of an address with an id.
 */

/** @param {string} path Such as `servers/web1/console`. */
export function navigate(path) {
  location.hash = `#/${path}`;
}

function currentRoute() {
  // The addresses of version 0.2 keep working.
  const hash = location.hash.replace(/^#\/domains\b/, "#/servers");
  if (hash !== location.hash) history.replaceState(null, "", hash);
  const [, address = "", query] = hash.match(/^#\/?([^?]*)(.*)$/) ?? [];
  const [path, id = "", tab = ""] = address.split("/");
  return { path, id, tab, query: new URLSearchParams(query) };
}

export function useRoute() {
  const [route, setRoute] = useState(currentRoute);
  useEvent("hashchange", () => setRoute(currentRoute()));
  return route;
}
