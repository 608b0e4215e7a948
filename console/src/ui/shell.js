// @ts-check
// The frame of every page: sidebar, search, notices and dialogs.

import { useErrorBoundary, useLayoutEffect, useRef, useState } from "preact/hooks";
import { capital, short } from "../format.js";
import { Brand, SupportLink } from "./branding.js";
import { Button } from "./controls.js";
import { Dialogs } from "./dialog.js";
import { Icon } from "./icons.js";
import { isCustomer, me } from "./identity.js";
import { Card, Empty, PageHeader } from "./layout.js";
import { navigate, useRoute } from "./router.js";
import { signOut } from "./sign-in.js";
import { html, useEvent } from "./view.js";

/** @typedef {import("./router.js").Section} Section */
/** @typedef {{ text: string, tone: "good" | "bad" }} Notice */

const NOTICE_MS = 8000;
const NOTICES_MAX = 3;

/** @param {{ sections: Section[] }} props */
export function Shell({ sections }) {
  const route = useRoute();
  const { path, id, tab, query } = route;
  const [isMenuOpen, setMenuOpen] = useState(false);
  const main = useRef(/** @type {HTMLElement | null} */ (null));
  const section = path ? sections.find((section) => section.path === path) : sections[0];
  const Page = (id ? section?.detail : section?.page) ?? NotFound;
  useLayoutEffect(() => setMenuOpen(false), [route]);
  useLayoutEffect(() => {
    scrollTo(0, 0);
    main.current?.focus({ preventScroll: true });
  }, [path, id]);
  /** @param {Event} event */
  function skip(event) {
    event.preventDefault();
    main.current?.focus();
  }
  return html`<div class="shell ${isMenuOpen ? "menu-open" : ""}">
    <header>
      <a class="skip button" href="#content" onClick=${skip}>Skip to content</a>
      <a class="brand" href="#/">${Brand()}</a>
      <${Search} />
      <button
        class="quiet square menu-button"
        aria-label="Menu"
        aria-expanded=${isMenuOpen}
        onClick=${() => setMenuOpen(!isMenuOpen)}
      >
        ${Icon(isMenuOpen ? "close" : "menu")}
      </button>
    </header>
    ${Sidebar(sections, section, () => setMenuOpen(false))}
    <main id="content" tabindex="-1" ref=${main}>
      <${Contained} key="${path}/${id}"><${Page} id=${id} tab=${tab} query=${query} /><//>
    </main>
    <${Notices} /><${Dialogs} />
  </div>`;
}

/**
 * @param {Section[]} sections
 * @param {Section | undefined} current
 * @param {() => void} onFollow
 */
function Sidebar(sections, current, onFollow) {
  const groups = Map.groupBy(
    sections.filter((section) => section.title),
    (section) => section.group ?? "",
  );
  /** @param {Section} section */
  const link = (section) =>
    html`<a href="#/${section.path}" aria-current=${section === current && "page"} onClick=${onFollow}>
      ${section.icon && Icon(section.icon)}${section.title}
    </a>`;
  const { person, tenant, name, role = "" } = me().token ?? {};
  const roleName = capital(role.replace("ROLE_", "").toLowerCase());
  return html`<nav class="sidebar" aria-label="Main">
    ${[...groups].map(
      ([group, members]) =>
        html`<div role="group" aria-label=${group || undefined}>
          ${group && html`<span class="group" aria-hidden="true">${group}</span>`}${members.map(link)}
        </div>`,
    )}
    ${isCustomer() && SupportLink("support")}
    <div class="account">
      <div class="who">
        <strong>${person || tenant || (isCustomer() ? short(me().domain) : short(name)) || roleName}</strong>
        ${!isCustomer() && (person || name) && html`<small>${roleName}</small>`}
      </div>
      ${Button({ label: "Sign out", icon: "leave", tone: "quiet", run: signOut })}
    </div>
  </nav>`;
}

function Search() {
  const input = useRef(/** @type {HTMLInputElement | null} */ (null));
  useEvent("keydown", (/** @type {KeyboardEvent & { target: Element }} */ event) => {
    if (event.key !== "/" || event.target.closest("input, textarea, select, canvas, dialog")) return;
    event.preventDefault();
    input.current?.select();
  });
  /** @param {Event} event */
  function submit(event) {
    event.preventDefault();
    navigate(`search?${new URLSearchParams({ q: input.current?.value.trim() ?? "" })}`);
  }
  return html`<form role="search" onSubmit=${submit}>
    ${Icon("search")}
    <input ref=${input} type="search" aria-label="Search" placeholder="Search names and addresses" />
  </form>`;
}

/**
 * Keeps the shell usable when a page throws an exception.
 * @param {{ children: import("./view.js").View }} props
 */
function Contained({ children }) {
  const [error] = useErrorBoundary(reportError);
  if (!error) return children;
  const action = Button({ label: "Reload", tone: "primary", run: () => location.reload() });
  return html`${PageHeader({ title: "Something went wrong" })}
  ${Card({ children: Empty({ icon: "alert", title: "This page could not be displayed", action }) })}`;
}

function NotFound() {
  const text = "The address may be mistyped, or you may not have access to this page.";
  const action = html`<a class="button primary" href="#/">Go to the start page</a>`;
  return html`${PageHeader({ title: "Page not found" })}
  ${Card({ children: Empty({ icon: "search", title: "There is nothing here", text, action }) })}`;
}

/** An error stays until it is closed. */
function Notices() {
  const [notices, setNotices] = useState(/** @type {Notice[]} */ ([]));
  /** @param {Notice} notice */
  const remove = (notice) => setNotices((all) => all.filter((other) => other !== notice));
  useEvent("notice", (/** @type {CustomEvent<Notice>} */ { detail: notice }) => {
    setNotices((all) => [...all.filter((other) => other.text !== notice.text), notice].slice(-NOTICES_MAX));
    if (notice.tone === "good") setTimeout(remove, NOTICE_MS, notice);
  });
  /** @param {Notice} notice */
  const show = (notice) =>
    html`<div key=${notice.text} class="notice ${notice.tone}">
      ${Icon(notice.tone === "good" ? "check" : "alert")}<span class="grow">${notice.text}</span>
      <button class="quiet square small" aria-label="Close" onClick=${() => remove(notice)}>${Icon("close")}</button>
    </div>`;
  return html`<div class="notices" role="status">${notices.map(show)}</div>`;
}
