// @ts-check
// The kinds of a server's disks and network cards, in customers' words.

import { Select } from "../ui/kit.js";

/** @type {{ value: Api.DiskBus, label: string }[]} */
export const DISK_BUSES = [
  { value: "DISK_BUS_VIRTIO", label: "Fast (virtio)" },
  { value: "DISK_BUS_SCSI", label: "Fast (virtio SCSI)" },
  { value: "DISK_BUS_SATA", label: "Compatible (SATA)" },
];
/** @type {{ value: Api.InterfaceModel, label: string }[]} */
export const INTERFACE_MODELS = [
  { value: "INTERFACE_MODEL_VIRTIO", label: "Fast (virtio)" },
  { value: "INTERFACE_MODEL_E1000", label: "Compatible (Intel e1000)" },
];

/** @param {Api.Domain} domain */
const disksOf = ({ spec }) => spec?.disks?.filter((disk) => !disk.cdrom && !disk.uefiVariables) ?? [];

/**
 * The kinds of the first disk and interface at the next start.
 * @param {Api.Domain} domain
 */
function nextKinds(domain) {
  const [disk, nic] = [disksOf(domain)[0], domain.spec?.interfaces?.[0]];
  return {
    diskBus: disk?.nextBus ?? disk?.bus ?? DISK_BUSES[0].value,
    interfaceModel: nic?.nextModel ?? nic?.model ?? INTERFACE_MODELS[0].value,
  };
}

/**
 * @param {Api.Domain} domain
 * @param {Api.SystemSettings} [suggested]
 */
export function DeviceFields(domain, suggested) {
  const { diskBus, interfaceModel } = { ...nextKinds(domain), ...suggested };
  return [
    Select({
      label: "Disks",
      name: "diskBus",
      value: diskBus,
      options: DISK_BUSES,
      hint: "Choose Compatible if the installer finds no disk. Switch to Fast once the system has virtio drivers.",
    }),
    Select({
      label: "Network card",
      name: "interfaceModel",
      value: interfaceModel,
      options: INTERFACE_MODELS,
      hint: "After a change, you may have to configure the network in the system again.",
    }),
  ];
}

/**
 * The choices that differ from the server's, so that devices of mixed kinds otherwise stay as they are.
 * @param {Api.Domain} domain
 * @param {{ text: (name: string) => string }} form
 */
export function changedKinds(domain, form) {
  const changed = Object.entries(nextKinds(domain)).filter(([name, value]) => form.text(name) !== value);
  return /** @type {Api.SystemSettings} */ (Object.fromEntries(changed.map(([name]) => [name, form.text(name)])));
}

/**
 * @param {{ value: string, label: string }[]} options
 * @param {[string | undefined, string | undefined][]} kinds The present and the pending kind of each device.
 */
function describe(options, kinds) {
  const label = (/** @type {string | undefined} */ kind) =>
    (options.find(({ value }) => value === kind) ?? options[0]).label;
  const texts = kinds.map(([now, next]) => label(now) + (next ? `, after the next restart ${label(next)}` : ""));
  return [...new Set(texts)].join("; ");
}

/** @param {Api.Domain} domain */
export const deviceDetails = (domain) => ({
  Disks: describe(
    DISK_BUSES,
    disksOf(domain).map((disk) => [disk.bus, disk.nextBus]),
  ),
  "Network card": describe(INTERFACE_MODELS, domain.spec?.interfaces?.map((nic) => [nic.model, nic.nextModel]) ?? []),
});
