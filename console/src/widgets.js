// The parts that pages are made of. Preact writes every value as text, so nothing that people typed becomes markup.

import htm from "htm";
import { h } from "preact";
import { may } from "./api.js";
import { ago, short, time } from "./format.js";

export const html = htm.bind(h);

/** A resource's id, as a link where it has a page that the token may see. */
export function Name({ of = "" }) {
  const hasPage = /^(domains|operations)\//.test(of) || (of.startsWith("nodes/") && may("GetNode"));
  return hasPage ? html`<a href="#/${of.replace(/^domains/, "servers")}">${short(of)}</a>` : short(of);
}

export const Ago = ({ at }) => html`<time datetime=${at} title=${time(at)}>${ago(at)}</time>`;

/** Tells how something has ended, on whatever page is open by then. */
export function notify(text, tone = "good") {
  dispatchEvent(new CustomEvent("notice", { detail: { text, tone } }));
}
