// @ts-check
// The structure of a page: header, tabs, cards, banners, and the states of data that is being loaded.

import { useEffect } from "preact/hooks";
import { capital, number } from "../format.js";
import { refresh } from "./api.js";
import { brandName } from "./branding.js";
import { Button } from "./controls.js";
import { Icon } from "./icons.js";
import { component, html } from "./view.js";
import { messageOf } from "./wording.js";

/** @typedef {import("./view.js").View} View */
/** @typedef {"good" | "busy" | "warn" | "bad"} Tone */
/** @typedef {{ title: string, text?: View, action?: View, icon?: import("./icons.js").IconName }} EmptyProps */

/** @type {[Tone, RegExp][]} */
const TONES = [
  ["good", /^(running|ready|succeeded|active|assigned|ok)$/],
  ["warn", /^(suspended|isolated|cordoned|impaired|drained|incomplete|in maintenance|warning|rescue)$/],
  ["bad", /^(failed|lost|dead|terminated|error|damaged|unreachable)$/],
  ["busy", /ing$|^in progress$/],
];

/** @typedef {{ href: string, label: string }} Link */
/** @typedef {{ title: string, subtitle?: View, badges?: View, actions?: View, back?: Link | false }} PageHeaderProps */

export const PageHeader = component((/** @type {PageHeaderProps} */ { title, subtitle, badges, actions, back }) => {
  useEffect(() => void (document.title = `${title} · ${brandName()}`), [title, brandName()]);
  return html`<div class="page-header">
    ${back && html`<a class="back" href=${back.href}>${Icon("back")}${back.label}</a>`}
    <div class="heading">
      <h1>${title} ${badges}</h1>
      ${subtitle && html`<div class="muted subtitle">${subtitle}</div>`}
    </div>
    ${actions && html`<div class="buttons">${actions}</div>`}
  </div>`;
});

/**
 * Links to the parts of a page. `base` is the page's address, such as `#/servers/web1`. A second bar directly after
 * the first divides the current part.
 * @param {{ label: string, base: string, current: string, tabs: { id: string, title: string }[] }} props
 */
export const Tabs = ({ label, base, current, tabs }) =>
  html`<nav class="tabs" aria-label=${label}>
    ${tabs.map(({ id, title }) => html`<a href="${base}/${id}" aria-current=${id === current}>${title}</a>`)}
  </nav>`;

/** @param {{ title?: string, text?: View, actions?: View, children?: View }} props */
export const Card = ({ title, text, actions, children }) =>
  html`<section class="card">
    ${
      (title || actions) &&
      html`<div class="card-header">
        <div class="heading">${title && html`<h2>${title}</h2>`}${text && html`<p class="muted">${text}</p>`}</div>
        ${actions && html`<div class="buttons">${actions}</div>`}
      </div>`
    }
    ${children}
  </section>`;

/** @param {{ tone: Tone, title?: string, children?: View, actions?: View }} props */
export const Banner = ({ tone, title, children, actions }) =>
  html`<div class="banner ${tone}">
    ${Icon(tone === "good" ? "check" : tone === "busy" ? "info" : "alert")}
    <div class="heading">${title && html`<strong>${title}</strong>`}${children && html`<div>${children}</div>`}</div>
    ${actions && html`<div class="buttons">${actions}</div>`}
  </div>`;

/** @param {EmptyProps} props */
export const Empty = ({ title, text, action, icon }) =>
  html`<div class="empty">
    ${icon && Icon(icon)}<strong>${title}</strong>${text && html`<p class="muted">${text}</p>`}
    ${action && html`<div class="buttons">${action}</div>`}
  </div>`;

export const Loading = () => html`<p class="loading muted" role="status">Loading…</p>`;

/** @param {unknown} error */
export const LoadError = (error) =>
  html`<div role="alert">
    ${Banner({ tone: "bad", children: messageOf(error), actions: Button({ label: "Try again", run: refresh }) })}
  </div>`;

/**
 * Shows data once it is loaded, and any error above it.
 * @template T
 * @param {{ from: import("./api.js").Query<T>, children: (data: T) => View }} props
 */
export const Loaded = ({ from: { data, error }, children }) =>
  html`${error && LoadError(error)}${data ? children(data) : !error && Loading()}`;

/**
 * Labels with their values. Those without a value are omitted.
 * @param {Record<string, View>} facts
 */
export function Details(facts) {
  const shown = Object.entries(facts).filter(([, value]) => value);
  return html`<dl class="details">
    ${shown.map(
      ([label, value]) =>
        html`<div key=${label}>
          <dt>${label}</dt>
          <dd>${value}</dd>
        </div>`,
    )}
  </dl>`;
}

/**
 * @param {string} state In lower case.
 * @param {Tone} [tone] By default, that of the usual states.
 */
export const Status = (state, tone = TONES.find(([, states]) => states.test(state))?.[0]) =>
  html`<span class="badge ${tone ?? ""}">${capital(state)}</span>`;

/**
 * A bar for the used part of a limit or, with `progress`, for the finished part of a task.
 * @param {{ label: string, used?: number | string, total?: number | string, text?: View, progress?: boolean }} props
 */
export function Meter({ label, used, total, text, progress }) {
  const percent = Math.min(100, Math.round((100 * number(used)) / (number(total) || Infinity)));
  return html`<div class="gauge">
    <span>${label}</span><span class="muted">${text}</span>
    <div role=${progress ? "progressbar" : "meter"} aria-label=${label} aria-valuenow=${percent}>
      <div class=${percent >= 90 && !progress ? "high" : ""} style=${{ width: `${percent}%` }} />
    </div>
  </div>`;
}
