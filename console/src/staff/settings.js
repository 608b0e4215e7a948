// @ts-check
// The settings: branding, the rescue image, the metadata service and single sign-on.

import { api, Card, Checkbox, Form, html, Loaded, notify, PageHeader, Tabs, TextField, useApi } from "../ui/kit.js";
import { PageForm, saveEdits } from "../ui/kit.js";
import { BrandingForm } from "./branding.js";
import { OidcSettings } from "./oidc.js";
import { ImageSelect, isForEveryone, SLOW_MS } from "./parts/pickers.js";

/** @typedef {import("../ui/kit.js").FormValues} FormValues */
/** @typedef {(form: FormValues, read: (form: FormValues) => Api.Settings) => Promise<void>} Save */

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
  /**
   * @param {Api.Settings} opened
   * @param {(saved?: Api.Settings) => void} reopen
   */
  function content(opened, reopen) {
    /** @type {Save} */
    const save = (form, read) => saveSettings(form, opened, read).then(reopen);
    if (current === "branding") return BrandingForm({ held: opened.branding ?? {}, isSetup: query.has("setup"), save });
    if (current === "metadata") return MetadataForm(opened.metadataService ?? {}, save);
    const run = (/** @type {FormValues} */ form) => saveRescueImage(form, opened).then(reopen);
    const form = Form({ confirm: "Save rescue image", run, children: RescueImageField(opened.rescueImage) });
    return html`<div class="editor">${Card({ title: "Rescue system", text: RESCUE_TEXT, children: form })}</div>`;
  }
  const children = (/** @type {Api.Settings} */ held) => html`<div key=${current}>${PageForm(held, content)}</div>`;
  return html`${PageHeader({ title: "Settings" })}
  ${Tabs({ label: "Settings", base: "#/settings", current, tabs: TABS })}
  ${current === "sign-in" ? OidcSettings({}) : Loaded({ from: settings, children })}`;
}

/**
 * @param {FormValues} form
 * @param {Api.Settings} opened
 * @param {(form: FormValues) => Api.Settings} read
 */
const saveSettings = (form, opened, read) =>
  saveEdits(form, {
    opened,
    read,
    load: () => api("GetSettings", {}),
    nested: ["branding", "metadataService"],
    store: ({ changed, updateMask }) => api("UpdateSettings", { settings: changed, updateMask }),
  });

/**
 * @param {Api.MetadataService} held
 * @param {Save} save
 */
function MetadataForm({ enabled, address }, save) {
  const hint = "Leave it empty for the address that Hetzner's programs expect.";
  const form = Form({
    confirm: "Save metadata service",
    async run(form) {
      await save(form, (form) => ({
        metadataService: { enabled: form.checked("enabled"), address: form.text("address") },
      }));
      notify("The metadata service was saved.");
    },
    children: html`${Checkbox({ label: "Offer the metadata service", name: "enabled", checked: enabled })}
    ${TextField({ label: "IPv4 address", name: "address", value: address, optional: true, hint })}`,
  });
  return html`<div class="editor">${Card({ title: "Metadata service", text: METADATA_TEXT, children: form })}</div>`;
}

/** @param {string} [value] */
export const RescueImageField = (value) =>
  ImageSelect({ label: "Rescue image", name: "image", value, empty: "None", only: isForEveryone });

/**
 * @param {FormValues} form
 * @param {Api.Settings} opened
 */
export async function saveRescueImage(form, opened) {
  const saved = await saveSettings(form, opened, (form) => ({ rescueImage: form.text("image") }));
  notify("The rescue image was saved.");
  return saved;
}
