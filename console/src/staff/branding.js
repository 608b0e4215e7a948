// @ts-check
// The form for the provider's name, logo and colour, with a preview.

import { useState } from "preact/hooks";
import { palette } from "../ui/colour.js";
import { Button, Card, component, Form, html, navigate, notify, refreshBranding, size, Status } from "../ui/kit.js";
import { TextField } from "../ui/kit.js";

const LOGO_BYTES_MAX = 128 * 1024;
const LOGO_TYPES = ["image/png", "image/jpeg", "image/webp", "image/svg+xml"];
const USUAL_COLOUR = "#0f766e";

/**
 * @param {File} file
 * @returns {Promise<string>} A `data:` URL.
 */
async function readLogo(file) {
  if (!LOGO_TYPES.includes(file.type)) throw new Error("The logo must be a PNG, JPEG, WebP or SVG file.");
  if (file.size > LOGO_BYTES_MAX)
    throw new Error(`The logo has ${size(file.size)}. The limit is ${size(LOGO_BYTES_MAX)}.`);
  const bytes = new Uint8Array(await file.arrayBuffer());
  return `data:${file.type};base64,${btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""))}`;
}

/** @typedef {{ held: Api.Branding, isSetup: boolean, save: import("./settings.js").Save }} BrandingProps */

export const BrandingForm = component((/** @type {BrandingProps} */ { held, isSetup, save }) => {
  const [draft, setDraft] = useState(held);
  const [resets, setResets] = useState(0);
  const change = (/** @type {Api.Branding} */ fields) => setDraft((current) => ({ ...current, ...fields }));
  /** @param {{ target: HTMLInputElement }} event */
  async function chooseLogo({ target: input }) {
    const file = input.files?.[0];
    if (!file) return;
    try {
      change({ logo: await readLogo(file) });
    } catch (error) {
      input.value = "";
      notify(error instanceof Error ? error.message : String(error), "bad");
    }
  }
  /** @param {"logo" | "color"} field */
  function reset(field) {
    change({ [field]: undefined });
    setResets(resets + 1);
  }
  /** @param {import("../ui/kit.js").FormValues} form */
  async function run(form) {
    await save(form, (values) => ({ branding: values === form ? draft : held }));
    await refreshBranding();
    notify("The branding was saved.");
    if (isSetup) navigate("overview");
  }
  const logoHint = "PNG, JPEG, WebP or SVG, at most 128 KiB.";
  const children = html`${TextField({
      label: "Company name",
      name: "displayName",
      value: held.displayName,
      optional: true,
      maxLength: 64,
      placeholder: "Drover",
      onChange: (text) => change({ displayName: text.trim() }),
    })}
    <div class="repeated" key="logo ${resets}" onChange=${chooseLogo}>
      ${TextField({ label: "Logo", name: "logo", type: "file", accept: LOGO_TYPES.join(), optional: true, hint: logoHint })}
      ${draft.logo && Button({ label: "Remove logo", tone: "quiet", run: () => reset("logo") })}
    </div>
    <div class="repeated" key="colour ${resets}">
      ${TextField({ label: "Colour", name: "color", type: "color", value: draft.color ?? USUAL_COLOUR, onChange: (color) => change({ color }) })}
      ${draft.color && Button({ label: "Use the default colour", tone: "quiet", run: () => reset("color") })}
    </div>
    ${TextField({
      label: "Support link",
      name: "supportUrl",
      type: "url",
      value: held.supportUrl,
      optional: true,
      hint: "An https:// or mailto: link for customers who need help.",
      onChange: (text) => change({ supportUrl: text.trim() }),
    })}`;
  return html`<div class="with-aside">
    ${Card({ title: "Branding", text: "Customers and staff see it on every page.", children: Form({ confirm: "Save branding", run, children }) })}
    ${Card({ title: "Preview", children: ["light", "dark"].map((scheme) => Preview(draft, scheme)) })}
  </div>`;
});

/**
 * @param {Api.Branding} branding
 * @param {string} colorScheme
 */
const Preview = ({ displayName, logo, color, supportUrl }, colorScheme) =>
  html`<div
    class="preview"
    role="img"
    aria-label="Preview in ${colorScheme} mode"
    style=${{ ...palette(color ?? USUAL_COLOUR), colorScheme }}
  >
    <div class="preview-brand"><img src=${logo ?? "/icon.svg"} alt="" />${displayName || "Drover"}</div>
    <div class="buttons"><span class="grow preview-link">web1.example.com</span>${Status("running")}</div>
    <div class="buttons">
      <span class="button primary">Open console</span
      >${supportUrl && html`<span class="preview-link">Contact support</span>`}
    </div>
  </div>`;
