// @ts-check
// The settings that depend on a server's operating system: guest system, firmware, TPM and devices.

import {
  api,
  Banner,
  Button,
  Card,
  Checkbox,
  Details,
  html,
  isCustomer,
  openForm,
  saveEdits,
  Select,
  SupportLink,
} from "../ui/kit.js";
import { track } from "./activity.js";
import { changedKinds, deviceDetails, DeviceFields } from "./devices.js";
import { can, isAtRest, serverName } from "./model.js";

const SYSTEMS = [
  { value: "", label: "Linux" },
  { value: "GUEST_SYSTEM_WINDOWS", label: "Windows" },
  { value: "GUEST_SYSTEM_FREEBSD", label: "FreeBSD" },
  { value: "GUEST_SYSTEM_OTHER", label: "Another system" },
];
const FIRMWARE = [
  { value: "", label: "Automatic" },
  { value: "FIRMWARE_BIOS", label: "BIOS" },
  { value: "FIRMWARE_UEFI", label: "UEFI" },
];

/**
 * @param {typeof SYSTEMS} options
 * @param {string | undefined} value
 */
const labelOf = (options, value) => (options.find((option) => option.value === value) ?? options[0]).label;

/** @param {Api.Domain} domain */
const mayChange = (domain) => can(domain, "SetSystem") && (!isCustomer() || Boolean(domain.allowsSystemChange));

/**
 * The settings that leave the server as it is.
 * @param {Api.Domain} domain
 * @returns {Api.SystemSettings}
 */
export const presentSystem = ({ spec }) => ({
  guestSystem: spec?.guestSystem,
  firmware: spec?.boot?.firmware,
  tpm: spec?.tpm,
});

/** @param {import("../ui/kit.js").FormValues} form */
const readSystem = (form) =>
  /** @type {Api.SystemSettings} */ ({
    guestSystem: form.text("guestSystem") || undefined,
    firmware: form.text("firmware") || undefined,
    tpm: form.checked("tpm") || undefined,
  });

/**
 * @param {Api.Domain} domain
 * @param {Api.SystemSettings} system The values that the form begins with.
 * @param {boolean} bootFromCd
 */
function change(domain, system, bootFromCd) {
  const { name } = domain;
  // Every plan allows the choice of devices.
  const systemFields = mayChange(domain) && [
    Select({ label: "Operating system", name: "guestSystem", value: system.guestSystem ?? "", options: SYSTEMS }),
    Select({ label: "Firmware", name: "firmware", value: system.firmware ?? "", options: FIRMWARE }),
    Checkbox({ label: "TPM 2.0", name: "tpm", checked: system.tpm, hint: "Needs UEFI. Windows 11 requires both." }),
  ];
  openForm({
    title: `Change the system settings of ${serverName(domain)}`,
    confirm: isAtRest(domain) ? "Change and start" : "Change and restart",
    body: html`<p>Your data is not changed. A system that was installed with other settings may no longer start.</p>
      ${systemFields} ${DeviceFields(domain, system)}
      ${domain.media && Checkbox({ label: "Boot from the ISO", name: "bootFromCd", checked: bootFromCd })}`,
    async run(form) {
      const kinds = changedKinds(domain, form);
      if (!systemFields && !kinds.diskBus && !kinds.interfaceModel)
        throw new Error("Choose other disks or another network card.");
      const opened = presentSystem(domain);
      const operation = await saveEdits(form, {
        opened,
        // The form may begin with suggested settings, which are edits too.
        read: (values) => (systemFields && values === form ? readSystem(form) : opened),
        load: async () => presentSystem(await api("GetDomain", { name })),
        always: true,
        store: ({ whole }) =>
          api("SetSystem", { name, system: { ...whole, ...kinds }, bootFromCd: form.checked("bootFromCd") }),
      });
      track(operation, `${serverName(domain)} has started with the new settings.`);
    },
  });
}

/**
 * Offers the settings that a mounted ISO needs.
 * @param {Api.Domain} domain
 */
export function SuggestedSystem(domain) {
  const system = domain.suggestedSystem;
  if (!system) return null;
  const name = labelOf(SYSTEMS, system.guestSystem);
  const run = () => change(domain, system, true);
  if (system.guestSystem === domain.spec?.guestSystem) {
    return Banner({
      tone: "warn",
      title: "This ISO needs other hardware",
      children: "Its installer may not find the server's disks or network card.",
      actions: can(domain, "SetSystem") && Button({ label: "Change the hardware", tone: "primary", run }),
    });
  }
  return Banner({
    tone: "warn",
    title: `This ISO installs ${name}`,
    children: `The server is not set up for ${name}, so the installer may not work.${mayChange(domain) ? "" : " Support can change that."}`,
    actions: mayChange(domain) ? Button({ label: `Set up for ${name}`, tone: "primary", run }) : SupportLink(),
  });
}

/** @param {Api.Domain} domain */
export function SystemSettings(domain) {
  const { guestSystem, boot, tpm } = domain.spec ?? {};
  const run = () => change(domain, presentSystem(domain), false);
  return Card({
    title: "System settings",
    actions: can(domain, "SetSystem") && Button({ label: "Change", name: "Change system settings", run }),
    children: Details({
      "Operating system": labelOf(SYSTEMS, guestSystem),
      Firmware: labelOf(FIRMWARE, boot?.firmware),
      TPM: tpm ? "2.0" : "None",
      ...deviceDetails(domain),
    }),
  });
}
