// @ts-check
// Replacing a server's operating system. One call does it, so the page may be closed meanwhile.

import { KeyFields, readKeyFields } from "../account/ssh-keys.js";
import {
  api,
  Card,
  Checkbox,
  Choice,
  Choices,
  confirmLoss,
  Empty,
  Form,
  html,
  Loaded,
  LoadError,
  may,
  navigate,
  number,
  short,
  size,
  SupportLink,
  TextField,
  useApi,
} from "../ui/kit.js";
import { track } from "./activity.js";
import { dataDisks, diskNeeded, serverName, tenantOf, titleOf, useImages } from "./model.js";

const KEYS_HINT =
  "One public key per line. If you give no key at all, those from the last installation are used again.";

/** @param {import("./model.js").TabProps} props */
export function Reinstall({ domain }) {
  const from = useImages(domain, "disk");
  const tenant = tenantOf(domain);
  const seed = domain.spec?.cloudInit;
  const keys = useApi("ListSshKeys", tenant && may("ListSshKeys") ? { tenant: `tenants/${tenant}` } : null, 30_000);
  /** @param {Api.Image[]} images */
  function form(images) {
    if (!images.length) {
      return Empty({
        icon: "disc",
        title: "No images are available",
        text: "Support can add one.",
        action: SupportLink(),
      });
    }
    const choices = images.map((image) => ImageChoice(image, dataDisks(domain)[0]));
    const fields = html`${Choices("Operating system", choices)} ${keys.error && LoadError(keys.error)}
    ${KeyFields(keys.data?.sshKeys, (key) => seed?.sshAuthorizedKeys?.includes(key), KEYS_HINT)}
    ${Boolean(seed?.sshAuthorizedKeys?.length) && Checkbox({ label: "Remove the last installation's SSH keys", name: "clearKeys" })}
    ${Boolean(seed?.userData) && Checkbox({ label: "Do not run the last installation's user data", name: "clearUserData" })}
    ${TextField({ label: "Root password", name: "password", type: "password", autocomplete: "new-password", optional: true, hint: "You need one to sign in on the console. The old password is not kept." })}`;
    return Form({
      confirm: "Reinstall",
      danger: true,
      children: fields,
      run: (values) => confirm(domain, images, values),
    });
  }
  return Card({
    title: "Reinstall",
    text: "Installs a fresh system on the server's first disk, and erases everything on it. The IP addresses stay the same.",
    children: Loaded({ from, children: form }),
  });
}

/**
 * @param {Api.Image} image
 * @param {Api.Disk} [disk]
 */
function ImageChoice(image, disk) {
  const needed = diskNeeded(image);
  const fits = needed <= number(disk?.sizeBytes);
  const isCurrent = image.name === disk?.image;
  const note = fits ? (isCurrent ? "Installed now" : image.owner && "Own image") : `Needs a disk of ${size(needed)}`;
  return Choice({
    label: titleOf(image),
    name: "image",
    value: image.name,
    notes: [note],
    disabled: !fits,
    checked: isCurrent,
  });
}

/**
 * @param {Api.Domain} domain
 * @param {Api.Image[]} images
 * @param {import("../ui/kit.js").FormValues} form
 */
function confirm(domain, images, form) {
  const { name } = domain;
  const id = serverName(domain);
  const image = images.find(({ name }) => name === form.text("image"));
  if (!image) throw new Error("Choose an operating system that fits on the disk.");
  const sshAuthorizedKeys = readKeyFields(form);
  const request = { name, image: image.name, rootPassword: form.exact("password"), cloudInit: { sshAuthorizedKeys } };
  const cleared = { clearSshKeys: form.checked("clearKeys"), clearUserData: form.checked("clearUserData") };
  confirmLoss({
    title: `Reinstall ${id} with ${titleOf(image)}`,
    confirm: "Erase and reinstall",
    loses: `All data on the first disk of ${id} will be lost. Backups and snapshots are kept.`,
    body: html`<p>The server is powered off, reinstalled and started. You can close this page meanwhile.</p>`,
    typed: id,
    async run() {
      track(await api("ReinstallDomain", { ...request, ...cleared, allowRestart: true }), `${id} was reinstalled.`);
      navigate(`servers/${short(name)}`);
    },
  });
}
