// @ts-check
// A customer's own disk images and ISOs.

import { useEffect, useState } from "preact/hooks";
import { track } from "../server/activity.js";
import { dataDisks, dateOf, serverName, titleOf } from "../server/model.js";
import {
  api,
  Button,
  Card,
  component,
  confirmLoss,
  GIB,
  html,
  me,
  Menu,
  Meter,
  notify,
  number,
  openForm,
  ownId,
  PageHeader,
  saveEdits,
  size,
  Status,
  stream,
  Table,
  TextField,
  uploadImage,
  useAll,
  useApi,
} from "../ui/kit.js";
import { NameField, ownName } from "./fields.js";
import { storagePrice } from "./price-note.js";

/** The limits of a tenant without a quota (tenant.proto). */
const [DEFAULT_IMAGES, DEFAULT_BYTES] = [5, 100 * GIB];
const FORMATS = "ISO, raw, qcow2, VMDK, VHD, VHDX, VDI or OVA, also compressed.";

export function Images() {
  const tenant = useApi("GetTenant", { name: `tenants/${me().token?.tenant}` }, 30_000).data;
  return html`${PageHeader({
    title: "Images and ISOs",
    subtitle: "Install a disk image or mount an ISO on a server's System tab.",
    actions: html`${Button({ label: "Upload file", run: upload })}
    ${Button({ label: "Import from URL", icon: "plus", tone: "primary", run: download })}`,
  })}
  ${Table({
    label: "Images and ISOs",
    from: useAll("ListImages", "images", {}),
    rows: (images) => images.filter((image) => image.owner),
    columns: [
      { title: "Name", cell: NameCell },
      { title: "Type", cell: ({ kind }) => (kind === "IMAGE_KIND_ISO" ? "ISO" : "Disk image") },
      { title: "Added", cell: (image) => dateOf(image.createTime) },
      { title: "Size", numeric: true, cell: (image) => size(image.allocatedBytes ?? image.sizeBytes) },
      { title: "Actions", actions: true, cell: Actions },
    ],
    empty: {
      icon: "disc",
      title: "No images of your own yet",
      text: "Import or upload one, or create one from a server's snapshot.",
    },
  })}
  ${tenant && Limits(tenant)}`;
}

/** @param {Api.Image} image */
const NameCell = (image) =>
  html`<strong>${titleOf(image)}</strong> ${image.creating && Status("creating")}
    ${image.origin && html`<small>From ${image.origin.displayName}</small>`}`;

/** @param {Api.Tenant} tenant */
function Limits({ quota, used }) {
  const [images, bytes] = [quota?.images ?? DEFAULT_IMAGES, quota?.imageBytes ?? DEFAULT_BYTES];
  return Card({
    title: "Limits",
    children: html`<div class="cards">
      ${Meter({ label: "Images", used: used?.images, total: images, text: `${number(used?.images)} of ${images}` })}
      ${Meter({ label: "Space", used: used?.imageBytes, total: bytes, text: `${size(used?.imageBytes)} of ${size(bytes)}` })}
    </div>`,
  });
}

/** @param {Api.Image} image */
function Actions(image) {
  const { name } = image;
  const rename = () =>
    openForm({
      title: `Rename ${titleOf(image)}`,
      confirm: "Save",
      body: TextField({ label: "Name", name: "title", value: titleOf(image), maxLength: 255 }),
      run: (form) =>
        saveEdits(form, {
          opened: image,
          read: (form) => ({ details: { title: form.text("title") } }),
          load: () => api("GetImage", { name }),
          nested: ["details"],
          store: ({ changed, updateMask, etag }) =>
            api("UpdateImage", { image: { name, ...changed }, updateMask, etag }),
        }),
    });
  const remove = () =>
    confirmLoss({
      title: `Delete ${titleOf(image)}`,
      confirm: "Delete image",
      loses: "The image will be lost. Servers that were installed from it are not affected.",
      run: () => api("DeleteImage", { name }).then(() => notify(`${titleOf(image)} was deleted.`)),
    });
  const items = [
    { label: "Rename", run: rename },
    { label: "Delete", danger: true, run: remove },
  ];
  return Menu({ name: `Actions for ${titleOf(image)}`, items });
}

/** @typedef {{ fraction: number, stop: () => void } | null} Transfer */

const Progress = component((/** @type {{ link: { show?: (transfer: Transfer) => void } }} */ { link }) => {
  const [transfer, setTransfer] = useState(/** @type {Transfer} */ (null));
  useEffect(() => void (link.show = setTransfer), []);
  if (!transfer) return null;
  const { fraction, stop } = transfer;
  const text = fraction >= 1 ? "Finishing…" : `${Math.floor(100 * fraction)} %`;
  return html`${Meter({ label: "Keep this browser tab open", used: fraction, total: 1, text, progress: true })}
    <div class="buttons">${Button({ label: "Stop transfer", run: stop })}</div>`;
});

/**
 * Opens a form that creates an image, and shows the transfer's progress in it.
 * @param {{ title: string, confirm: string, body: import("../ui/kit.js").View }} texts
 * @param {(form: import("../ui/kit.js").FormValues, onProgress: (fraction: number) => void, signal: AbortSignal) => Promise<unknown>} transfer
 */
function openTransfer({ body, ...texts }, transfer) {
  /** @type {{ show?: (transfer: Transfer) => void }} */
  const link = {};
  openForm({
    ...texts,
    body: html`${body}${Progress({ link })}`,
    async run(form) {
      const control = new AbortController();
      const stop = () => control.abort(new Error("The transfer was stopped."));
      const onProgress = (/** @type {number} */ fraction) => link.show?.({ fraction, stop });
      const warn = (/** @type {Event} */ event) => event.preventDefault();
      addEventListener("beforeunload", warn);
      onProgress(0);
      try {
        await transfer(form, onProgress, control.signal);
        notify(`${form.text("id")} is ready.`);
      } finally {
        removeEventListener("beforeunload", warn);
        link.show?.(null);
      }
    },
  });
}

/** @param {Api.ImportImageResponse} message */
const fractionOf = ({ bytesDone, bytesTotal }) => number(bytesDone) / (number(bytesTotal) || Infinity);

/** @param {Api.ImportImageResponse} [last] */
function checkComplete(last) {
  if (!last?.image) throw new Error("The connection was interrupted. Try again.");
}

async function download() {
  const body = html`${NameField()}
  ${TextField({ label: "URL", name: "url", type: "url", placeholder: "https://", hint: `A public address. ${FORMATS}` })}
  ${TextField({ label: "SHA-256 checksum", name: "sha256", optional: true, pattern: "\\s*[0-9a-fA-F]{64}\\s*", title: "64 hexadecimal digits" })}
  ${await storagePrice("snapshot")}`;
  openTransfer({ title: "Import an image or ISO", confirm: "Import", body }, (form, onProgress, signal) => {
    const spec = { name: ownName("images", form), url: form.text("url"), sha256: form.text("sha256").toLowerCase() };
    return stream("DownloadImage", spec, (message) => onProgress(fractionOf(message)), signal).then(checkComplete);
  });
}

async function upload() {
  const body = html`${NameField()}${TextField({ label: "File", name: "file", type: "file", hint: FORMATS })}
  ${await storagePrice("snapshot")}`;
  openTransfer({ title: "Upload an image or ISO", confirm: "Upload", body }, async (form, onProgress, signal) => {
    const file = form.file("file");
    if (!file?.size) throw new Error("This file is empty. Choose another one.");
    await uploadImage({ name: ownName("images", form) }, file, onProgress, signal);
  });
}

const CONTENT = "The image contains everything on the first disk, including passwords and keys. Only you can use it.";

/**
 * An image is at most as large as the first disk.
 * @param {Api.Domain} domain
 */
const imagePrice = (domain) => storagePrice("snapshot", number(dataDisks(domain).at(0)?.sizeBytes));

/** @param {Api.Domain} domain */
export async function imageFromServer(domain) {
  const price = await imagePrice(domain);
  openForm({
    title: `Create an image from ${serverName(domain)}`,
    confirm: "Create image",
    body: html`<p>${CONTENT} The server keeps running, and you can close this page.</p>
      ${NameField()}${price}`,
    async run(form) {
      const operation = await api("CaptureImage", { name: ownName("images", form), domain: domain.name });
      track(operation, `${form.text("id")} is ready.`);
    },
  });
}

/**
 * @param {Api.Domain} domain
 * @param {Api.Snapshot} snapshot
 */
export async function imageFromSnapshot(domain, { name: snapshot }) {
  const body = html`<p>${CONTENT}</p>
    ${NameField(ownId(snapshot))}${await imagePrice(domain)}`;
  openTransfer(
    { title: `Create an image from ${ownId(snapshot)}`, confirm: "Create image", body },
    (form, onProgress, signal) => {
      const request = { name: ownName("images", form), snapshot };
      return stream("CreateImage", request, (message) => onProgress(fractionOf(message)), signal).then(checkComplete);
    },
  );
}
