// @ts-check
// The settings: branding, the rescue image and single sign-on.

import { api, Card, Form, html, Loaded, notify, PageHeader, Tabs, useApi } from "../ui/kit.js";
import { BrandingForm } from "./branding.js";
import { OidcSettings } from "./oidc.js";
import { ImageSelect, isForEveryone, SLOW_MS } from "./parts/pickers.js";

export const RESCUE_TEXT =
  "Customers boot this image to repair a server. It must be a public Linux image with cloud-init.";

const TABS = [
  { id: "branding", title: "Branding" },
  { id: "rescue", title: "Rescue" },
  { id: "sign-in", title: "Single sign-on" },
];

/** @param {import("../ui/kit.js").PageProps} props */
export function SettingsPage({ id, query }) {
  const current = TABS.find((tab) => tab.id === id)?.id ?? "branding";
  const settings = useApi("GetSettings", {}, SLOW_MS);
  /** @param {Api.Settings} held */
  function content({ branding = {}, rescueImage }) {
    if (current === "branding") return BrandingForm({ held: branding, isSetup: query.has("setup") });
    const form = Form({ confirm: "Save rescue image", run: saveRescueImage, children: RescueImageField(rescueImage) });
    return html`<div class="editor">${Card({ title: "Rescue system", text: RESCUE_TEXT, children: form })}</div>`;
  }
  return html`${PageHeader({ title: "Settings" })}
  ${Tabs({ label: "Settings", base: "#/settings", current, tabs: TABS })}
  ${current === "sign-in" ? OidcSettings({}) : Loaded({ from: settings, children: content })}`;
}

/** @param {string} [value] */
export const RescueImageField = (value) =>
  ImageSelect({ label: "Rescue image", name: "image", value, empty: "None", only: isForEveryone });

/** @param {import("../ui/kit.js").FormValues} form */
export async function saveRescueImage(form) {
  await api("UpdateSettings", { settings: { rescueImage: form.text("image") }, updateMask: "rescueImage" });
  notify("The rescue image was saved.");
}
