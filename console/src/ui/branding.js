// @ts-check
// The provider's name, logo, colour and support link.

import { api } from "./api.js";
import { palette } from "./colour.js";
import { Icon } from "./icons.js";
import { html } from "./view.js";

/** @type {Api.Branding} */
let branding = {};

export const brandName = () => branding.displayName || "Drover";

const logo = () => branding.logo || "/icon.svg";

/** Reads the branding and applies it. After a failure, the previous one remains. */
export async function refreshBranding() {
  branding = await api("GetBranding", {}).catch(() => branding);
  const { style } = document.documentElement;
  style.cssText = "";
  if (branding.color)
    Object.entries(palette(branding.color)).forEach(([name, value]) => style.setProperty(name, value));
  document.querySelector("link[rel=icon]")?.setAttribute("href", logo());
  dispatchEvent(new Event("branded"));
}

export const Brand = () => html`<img src=${logo()} alt="" /><span>${brandName()}</span>`;

/** A link to the provider's support, if there is one. */
export const SupportLink = (className = "button") =>
  /^(https?:\/\/|mailto:)/i.test(branding.supportUrl ?? "") &&
  html`<a class=${className} href=${branding.supportUrl} target="_blank" rel="noreferrer">
    ${Icon("help")}Contact support
  </a>`;
