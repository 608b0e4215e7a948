// @ts-check
// The parts from which pages are built.

export * from "../format.js";
export { Ago, Name, notify } from "../widgets.js";
export * from "./api.js";
export { refreshBranding, SupportLink } from "./branding.js";
export * from "./controls.js";
export { confirmLoss, openForm } from "./dialog.js";
export * from "./edit.js";
export * from "./fields.js";
export * from "./form.js";
export * from "./icons.js";
export * from "./identity.js";
export * from "./layout.js";
export * from "./money.js";
export { navigate } from "./router.js";
export * from "./rules.js";
export * from "./table.js";
export * from "./view.js";
export * from "./wording.js";

/** @typedef {import("./view.js").View} View */
/** @typedef {import("./router.js").Section} Section */
/** @typedef {import("./router.js").PageProps} PageProps */
