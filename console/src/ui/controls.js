// @ts-check
// Buttons, menus and values to copy.

import { useId, useRef, useState } from "preact/hooks";
import { notify } from "../widgets.js";
import { Icon } from "./icons.js";
import { component, html } from "./view.js";
import { messageOf } from "./wording.js";

/** @typedef {{ label: string, run: () => unknown, danger?: boolean, disabled?: boolean }} MenuItem */
/**
 * @typedef {object} ButtonProps
 * @property {string} label
 * @property {() => unknown} run The button is busy until its promise settles. A rejection becomes a notice.
 * @property {string} [name] The accessible name, where the label alone is ambiguous.
 * @property {"primary" | "danger" | "quiet"} [tone]
 * @property {import("./icons.js").IconName} [icon]
 * @property {boolean} [disabled]
 */

const COPIED_MS = 2000;
const MENU_GAP = 6;

/** @param {() => unknown} run */
async function attempt(run) {
  try {
    await run();
  } catch (error) {
    notify(messageOf(error), "bad");
  }
}

export const Button = component((/** @type {ButtonProps} */ { label, run, name, tone, icon, disabled }) => {
  const [busy, setBusy] = useState(false);
  async function click() {
    if (busy) return;
    setBusy(true);
    await attempt(run);
    setBusy(false);
  }
  return html`<button
    type="button"
    class=${tone}
    aria-label=${name}
    aria-busy=${busy}
    disabled=${disabled}
    onClick=${click}
  >
    ${icon && Icon(icon)}${label}
  </button>`;
});

/**
 * @typedef {object} MenuProps
 * @property {string} [label] Without it, the button shows three dots.
 * @property {string} [name] The accessible name, such as `Actions for web1`.
 * @property {import("./icons.js").IconName} [icon]
 * @property {(MenuItem | false | undefined | null | "")[]} items
 */

export const Menu = component((/** @type {MenuProps} */ { label, name, icon, items }) => {
  const id = useId();
  const opener = useRef(/** @type {HTMLElement | null} */ (null));
  const list = useRef(/** @type {HTMLElement | null} */ (null));
  const shown = items.filter((item) => !!item);
  if (!shown.length) return null;
  const enabled = () => [...(list.current?.querySelectorAll("button") ?? [])].filter((button) => !button.disabled);

  /** @param {MouseEvent} event */
  function toggle(event) {
    event.preventDefault();
    if (!opener.current || !list.current?.togglePopover()) return;
    const [anchor, menu] = [opener.current.getBoundingClientRect(), list.current.getBoundingClientRect()];
    const fitsBelow = anchor.bottom + MENU_GAP + menu.height <= innerHeight;
    const top = fitsBelow ? anchor.bottom + MENU_GAP : Math.max(MENU_GAP, anchor.top - MENU_GAP - menu.height);
    list.current.style.top = `${scrollY + top}px`;
    list.current.style.left = `${Math.max(MENU_GAP, anchor.right - menu.width)}px`;
    enabled()[0]?.focus();
  }
  function close() {
    list.current?.hidePopover();
    opener.current?.focus();
  }
  /** @param {KeyboardEvent} event */
  function move(event) {
    if (event.key === "Tab") return close();
    const all = enabled();
    const at = all.findIndex((button) => button === document.activeElement);
    const to = { ArrowDown: (at + 1) % all.length, ArrowUp: at - 1, Home: 0, End: -1 }[event.key];
    if (to === undefined) return;
    event.preventDefault();
    all.at(to)?.focus();
  }
  /** @param {MenuItem} item */
  function entry({ label, run, danger, disabled }) {
    function choose() {
      close();
      attempt(run);
    }
    return html`<button type="button" role="menuitem" class=${danger && "bad"} disabled=${disabled} onClick=${choose}>
      ${label}
    </button>`;
  }
  const accessibleName = name ?? label ?? "Actions";
  return html`<button
      type="button"
      ref=${opener}
      class=${label ? "" : "quiet square"}
      aria-label=${accessibleName}
      aria-haspopup="menu"
      popovertarget=${id}
      onClick=${toggle}
    >
      ${icon && Icon(icon)}${label}${Icon(label ? "down" : "more")}
    </button>
    <div id=${id} ref=${list} class="menu" popover="auto" role="menu" aria-label=${accessibleName} onKeyDown=${move}>
      ${shown.map(entry)}
    </div>`;
});

const CopyButton = component((/** @type {{ text: string, name: string }} */ { text, name }) => {
  const [copied, setCopied] = useState(false);
  /** @param {{ currentTarget: HTMLElement }} event */
  async function copy({ currentTarget: button }) {
    if (navigator.clipboard) {
      await navigator.clipboard.writeText(text);
    } else {
      // Without HTTPS, only a selection can be copied. The text precedes the button.
      getSelection()?.selectAllChildren(button.previousElementSibling ?? button);
      if (!document.execCommand("copy")) throw new Error("Copy the selected text with the keyboard.");
    }
    setCopied(true);
    setTimeout(() => setCopied(false), COPIED_MS);
  }
  const click = (/** @type {{ currentTarget: HTMLElement }} */ event) => attempt(() => copy(event));
  return html`<button type="button" class="quiet square small" aria-label=${name} title="Copy" onClick=${click}>
      ${Icon(copied ? "check" : "copy")}
    </button>
    <span class="unseen" aria-live="polite">${copied && "Copied"}</span>`;
});

/** A short value, such as an address, with a button that copies it. */
export const Copy = (text = "") =>
  html`<span class="copy"><span class="mono">${text}</span>${CopyButton({ text, name: `Copy ${text}` })}</span>`;

/** A command to copy. */
export const Code = (text = "") =>
  html`<div class="code"><code>${text}</code>${CopyButton({ text, name: "Copy command" })}</div>`;

/**
 * A password or token that cannot be displayed again.
 * @param {{ label: string, value?: string }} props
 */
export const Secret = ({ label, value = "" }) =>
  html`<div class="field" role="group" aria-label=${label}>
    <span class="label">${label}</span>
    <div class="code secret"><code>${value}</code>${CopyButton({ text: value, name: `Copy ${label}` })}</div>
    <small>Copy it now. It is shown only once.</small>
  </div>`;
