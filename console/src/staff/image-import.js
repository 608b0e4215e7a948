// @ts-check
// The dialogs that import an image: from the catalogue, from a URL and from a file.

import { useState } from "preact/hooks";
import { DISK_BUSES, INTERFACE_MODELS } from "../server/devices.js";
import { Button, component, html, may, Menu, Meter, notify, number, openForm, Select, short } from "../ui/kit.js";
import { size, stream, TextField, uploadImage, useApi } from "../ui/kit.js";
import { IdField, More, readChoice, readName, Row } from "./parts/forms.js";
import { SLOW_MS } from "./parts/pickers.js";
import { Quantity, readSize, SIZES } from "./parts/quantity.js";

/** @typedef {import("../ui/kit.js").FormValues} FormValues */
/** @typedef {{ bytesDone?: string | number, bytesTotal?: string | number }} Bytes */
/** @typedef {(form: FormValues, report: (bytes: Bytes) => void, signal: AbortSignal) => Promise<string>} Transfer */

/** @type {{ value: Api.ImageVisibility, label: string }[]} */
export const VISIBILITIES = [
  { value: "IMAGE_VISIBILITY_PRIVATE", label: "Only its owner and staff" },
  { value: "IMAGE_VISIBILITY_PUBLIC", label: "All tenants" },
];

/** @type {{ value: Api.Firmware, label: string }[]} */
const FIRMWARES = [
  { value: "FIRMWARE_UNSPECIFIED", label: "Automatic" },
  { value: "FIRMWARE_BIOS", label: "BIOS" },
  { value: "FIRMWARE_UEFI", label: "UEFI" },
];

/** @param {Api.ImageDetails} [details] */
export const DetailFields = ({ osFamily, defaultUser, diskBytesMin, firmware, diskBus, interfaceModel } = {}) => [
  Row(
    TextField({
      label: "System family",
      name: "osFamily",
      value: osFamily,
      optional: true,
      hint: "Such as debian, freebsd or windows.",
    }),
    TextField({ label: "Default user", name: "defaultUser", value: defaultUser, optional: true }),
  ),
  Row(
    Quantity({
      label: "Smallest disk",
      name: "diskMin",
      value: diskBytesMin,
      units: SIZES,
      unit: "GiB",
      placeholder: "Any",
    }),
    Select({ label: "Firmware", name: "firmware", value: firmware, options: FIRMWARES }),
  ),
  Row(
    Select({ label: "Disks", name: "diskBus", value: diskBus, options: DISK_BUSES }),
    Select({ label: "Network card", name: "interfaceModel", value: interfaceModel, options: INTERFACE_MODELS }),
  ),
];

/** @param {string} [value] */
export const TitleField = (value) =>
  TextField({ label: "Title", name: "imageTitle", value, optional: true, hint: "Customers see it." });

/** @param {FormValues} form */
export const readDetails = (form) => ({
  title: form.text("imageTitle"),
  osFamily: form.text("osFamily"),
  defaultUser: form.text("defaultUser"),
  diskBytesMin: readSize(form, "diskMin"),
  firmware: readChoice(form, "firmware", FIRMWARES),
  diskBus: readChoice(form, "diskBus", DISK_BUSES),
  interfaceModel: readChoice(form, "interfaceModel", INTERFACE_MODELS),
});

/**
 * Opens a form that shows the progress of its transfer. The transfer returns the text of a notice.
 * @param {{ title: string, confirm: string, body: import("../ui/kit.js").View }} form
 * @param {Transfer} transfer
 */
function openTransfer({ body, ...form }, transfer) {
  /** @type {(bytes: Bytes | null) => void} */
  let report = () => {};
  let stopper = new AbortController();
  function Progress() {
    const [bytes, setBytes] = useState(/** @type {Bytes | null} */ (null));
    report = setBytes;
    if (!bytes) return null;
    const { bytesDone: used, bytesTotal: total } = bytes;
    const text = number(total) ? `${size(used)} of ${size(total)}` : size(used);
    const stop = () => stopper.abort(new Error("The import was cancelled."));
    return html`${Meter({ label: "Importing", used, total, text, progress: true })}
      <div class="buttons">
        <small class="grow">Closing this tab cancels the import.</small>${Button({ label: "Cancel import", run: stop })}
      </div>`;
  }
  /** @param {FormValues} values */
  async function run(values) {
    stopper = new AbortController();
    report({});
    notify(await transfer(values, report, stopper.signal).finally(() => report(null)));
  }
  openForm({ ...form, run, body: html`${body}<${Progress} />` });
}

/** @param {Api.ImportImageResponse | undefined} last */
function imported(last) {
  if (!last?.image) throw new Error("The connection was interrupted before the import had finished.");
  return `The image ${short(last.image.stableName ?? last.image.name)} is ready.`;
}

const EntrySelect = component((/** @type {{ value?: string }} */ { value }) => {
  const { data, error } = useApi("ListCatalog", {}, SLOW_MS);
  const options = data?.entries?.map(({ name, source }) => ({
    value: name,
    label: source?.details?.title ?? short(name),
  }));
  const hint = error?.message ?? "A node downloads the publisher's current image, and verifies its checksum.";
  return Select({ label: "System", name: "entry", value, options, hint });
});

/** @param {string} [value] The entry of the catalogue. */
export function pullImage(value) {
  const form = { title: "Add an image from the catalogue", confirm: "Pull image", body: EntrySelect({ value }) };
  openTransfer(form, async (values, report, signal) => {
    const last = await stream("PullImage", { name: values.text("entry") }, report, signal);
    return last?.unchanged ? "The image is up to date." : imported(last);
  });
}

/** @param {import("../ui/kit.js").View} source */
const ImportFields = (source) => [
  source,
  Row(IdField("debian13"), TitleField()),
  TextField({
    label: "Checksum",
    name: "checksum",
    optional: true,
    pattern: "\\s*([0-9a-fA-F]{64}){1,2}\\s*",
    title: "64 or 128 hexadecimal digits",
    hint: "The file's SHA-256 or SHA-512.",
  }),
  Select({ label: "Visible to", name: "visibility", options: VISIBILITIES }),
  More("Details", DetailFields()),
];

/**
 * @param {FormValues} form
 * @returns {Api.ImportImageSpec}
 */
function readSpec(form) {
  const checksum = form.text("checksum").toLowerCase();
  return {
    name: readName(form, "images"),
    ...(checksum.length > 64 ? { sha512: checksum } : { sha256: checksum }),
    details: readDetails(form),
    visibility: readChoice(form, "visibility", VISIBILITIES),
  };
}

const FORMATS = "Raw, qcow2, VMDK, VHD, VHDX, VDI, OVA or ISO, also compressed.";

function downloadImage() {
  const body = ImportFields(TextField({ label: "URL", name: "url", type: "url", hint: FORMATS }));
  openTransfer({ title: "Add an image from a URL", confirm: "Import image", body }, async (form, report, signal) =>
    imported(await stream("DownloadImage", { ...readSpec(form), url: form.text("url") }, report, signal)),
  );
}

function upload() {
  const body = ImportFields(TextField({ label: "File", name: "file", type: "file", hint: FORMATS }));
  openTransfer({ title: "Upload an image", confirm: "Upload image", body }, async (form, report, signal) => {
    const file = form.file("file");
    if (!file?.size) throw new Error("The file is empty.");
    const progress = (/** @type {number} */ part) => report({ bytesDone: part * file.size, bytesTotal: file.size });
    return imported({ image: await uploadImage(readSpec(form), file, progress, signal) });
  });
}

export const AddImage = () =>
  Menu({
    label: "Add image",
    icon: "plus",
    items: [
      may("PullImage") && { label: "From the catalogue", run: () => pullImage() },
      may("DownloadImage") && { label: "From a URL", run: downloadImage },
      may("ImportImage") && { label: "Upload a file", run: upload },
    ],
  });
