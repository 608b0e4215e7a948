// @ts-check
// The settings: branding, the rescue image, the metadata service and single sign-on.

import { api, Card, Checkbox, Form, html, Loaded, notify, PageHeader, Tabs, TextField, useApi } from "../ui/kit.js";
import { BrandingForm } from "./branding.js";
import { OidcSettings } from "./oidc.js";
import { ImageSelect, isForEveryone, SLOW_MS } from "./parts/pickers.js";

export const RESCUE_TEXT =
  "Customers boot this image to repair a server. It must be a public Linux image with cloud-init.";

const METADATA_TEXT =
  "Customers' servers read their own id, name, location and private networks from it. Kubernetes' storage driver needs it.";

const TABS = [
  { id: "branding", title: "Branding" },
  { id: "rescue", title: "Rescue" },
  { id: "metadata", title: "Metadata" },
  { id: "sign-in", title: "Single sign-on" },
];

/** @param {import("../ui/kit.js").PageProps} props */
export function SettingsPage({ id, query }) {
  const current = TABS.find((tab) => tab.id === id)?.id ?? "branding";
  const settings = useApi("GetSettings", {}, SLOW_MS);
  /** @param {Api.Settings} held */
  function content({ branding = {}, rescueImage, metadataService = {} }) {
    if (current === "branding") return BrandingForm({ held: branding, isSetup: query.has("setup") });
    if (current === "metadata") return MetadataForm(metadataService);
    const form = Form({ confirm: "Save rescue image", run: saveRescueImage, children: RescueImageField(rescueImage) });
    return html`<div class="editor">${Card({ title: "Rescue system", text: RESCUE_TEXT, children: form })}</div>`;
  }
  return html`${PageHeader({ title: "Settings" })}
  ${Tabs({ label: "Settings", base: "#/settings", current, tabs: TABS })}
  ${current === "sign-in" ? OidcSettings({}) : Loaded({ from: settings, children: content })}`;
}

/** @param {Api.MetadataService} held */
function MetadataForm({ enabled, address }) {
  const hint = "Leave it empty for the address that Hetzner's programs expect.";
  const form = Form({
    confirm: "Save metadata service",
    run: saveMetadataService,
    children: html`${Checkbox({ label: "Offer the metadata service", name: "enabled", checked: enabled })}
    ${TextField({ label: "IPv4 address", name: "address", value: address, optional: true, hint })}`,
  });
  return html`<div class="editor">${Card({ title: "Metadata service", text: METADATA_TEXT, children: form })}</div>`;
}

/** @param {import("../ui/kit.js").FormValues} form */
async function saveMetadataService(form) {
  const metadataService = { enabled: form.checked("enabled"), address: form.text("address") };
  await api("UpdateSettings", { settings: { metadataService }, updateMask: "metadataService" });
  notify("The metadata service was saved.");
}

/** @param {string} [value] */
export const RescueImageField = (value) =>
  ImageSelect({ label: "Rescue image", name: "image", value, empty: "None", only: isForEveryone });

/** @param {import("../ui/kit.js").FormValues} form */
export async function saveRescueImage(form) {
  await api("UpdateSettings", { settings: { rescueImage: form.text("image") }, updateMask: "rescueImage" });
  notify("The rescue image was saved.");
}
