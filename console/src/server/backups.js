// @ts-check
// A server's backups: creating and restoring them, and mounting one to recover single files.

import { storagePrice } from "../account/price-note.js";
import {
  api,
  Button,
  Card,
  Code,
  confirmLoss,
  describePrice,
  duration,
  html,
  isCustomer,
  may,
  Menu,
  MIB,
  notify,
  number,
  openForm,
  Select,
  size,
  Status,
  SupportLink,
  Table,
  useAll,
  useAllResources,
  word,
} from "../ui/kit.js";
import { track } from "./activity.js";
import { can, diskBytes, isBackupDisk, minuteOf, serverName, tenantOf } from "./model.js";
import { confirmRestore } from "./restore.js";

/** @param {import("./model.js").TabProps} props */
export function Backups({ domain }) {
  const from = useAll("ListBackups", "backups", { domain: domain.name });
  const price = useBackupPrice(domain);
  // Customers get the policy in force. Staff get only the domain's own, not that of its plan.
  const isOffered = !isCustomer() || Boolean(domain.spec?.backup);
  const table = Table({
    label: "Backups",
    from,
    rows: (backups) => backups.filter((backup) => backup.domainUid === domain.uid).reverse(),
    columns: [
      { title: "Created", cell: (backup) => html`<strong>${minuteOf(backup.createTime)}</strong>` },
      { title: "Type", cell: (backup) => (backup.scheduled ? "Automatic" : "Manual") },
      { title: "Status", cell: (backup) => html`${Status(word(backup.state))}<small>${backup.stateReason}</small>` },
      {
        title: "Disk size",
        numeric: true,
        cell: (backup) =>
          disksOf(backup)
            .map((disk) => disk.size)
            .join(" + "),
      },
      { title: "Actions", actions: true, cell: (backup) => Actions(domain, backup) },
    ],
    empty: isOffered
      ? { icon: "archive", title: "No backups yet", text: "Create one before you make a risky change." }
      : NotOffered(price),
  });
  return html`${domain.spec?.disks?.some(isBackupDisk) && Mounted(domain)} ${price && Optional(domain, price)}
  ${Card({
    title: "Backups",
    text: `Backups are stored apart from the server. ${schedule(domain.spec?.backup)}`,
    actions:
      isOffered &&
      can(domain, "CreateBackup") &&
      Button({ label: "Create backup", icon: "plus", tone: "primary", run: () => create(domain) }),
    children: table,
  })}`;
}

/**
 * Asks first only if the backup has a price.
 * @param {Api.Domain} domain
 */
async function create(domain) {
  const run = async () => track(await api("CreateBackup", { domain: domain.name }), "The backup is complete.");
  const body = await storagePrice("backup", diskBytes(domain));
  return body ? openForm({ title: `Back up ${serverName(domain)}`, confirm: "Create backup", body, run }) : run();
}

/** @param {string} [price] */
const NotOffered = (price) =>
  price
    ? { icon: /** @type {const} */ ("archive"), title: "Backups are switched off", text: "Switch them on above." }
    : {
        icon: /** @type {const} */ ("archive"),
        title: "Backups are not included in your plan",
        text: "Support can add them.",
        action: SupportLink(),
      };

/**
 * The price of the backups in the domain's version of its plan, if the caller can switch them.
 * @param {Api.Domain} domain
 */
function useBackupPrice(domain) {
  const { name, contract } = domain;
  const maySwitch = may("SetScheduledBackups") && (isCustomer() ? contract?.orderedByTenant : contract?.plan);
  const request = { collection: "domains", name, tenant: `tenants/${tenantOf(domain)}` };
  const list = useAllResources(maySwitch && tenantOf(domain) ? request : null, 30_000).data;
  const plan = list?.resources?.[0]?.contractPlan ?? list?.related?.find((each) => each.name === contract?.plan)?.plan;
  return plan?.backupPrice && describePrice(plan.backupPrice, list?.priceList?.currency);
}

/**
 * @param {Api.Domain} domain
 * @param {string} price
 */
function Optional(domain, price) {
  const isOn = Boolean(domain.contract?.scheduledBackups);
  const label = `Switch backups ${isOn ? "off" : "on"}`;
  async function run() {
    await api("SetScheduledBackups", { name: domain.name, enabled: !isOn });
    notify(`Automatic backups are ${isOn ? "off" : "on"}.`);
  }
  const loses = "The server's automatic backups will be deleted after 7 days, unless you switch them on again.";
  const ask = () =>
    isOn
      ? confirmLoss({ title: label, confirm: "Switch off", loses, run })
      : openForm({ title: label, confirm: "Switch on", body: html`<p>Price: ${price}.</p>`, run });
  return Card({
    title: `Automatic backups are ${isOn ? "on" : "off"}`,
    text: `Price while they are on: ${price}.`,
    actions: can(domain, "SetScheduledBackups") && Button({ label, run: ask }),
  });
}

/** @param {Api.BackupPolicy} [policy] */
function schedule({ interval, window } = {}) {
  if (!interval) return "";
  const every = { 3600: "hour", 86400: "day", 604800: "week" }[parseFloat(interval)] ?? duration(parseFloat(interval));
  return `One is made automatically every ${every}${window ? `, within ${window} UTC` : ""}.`;
}

/**
 * Omits the volume of UEFI variables, which has 1 MiB.
 * @param {Api.Backup} backup
 */
const disksOf = ({ disks = [] }) =>
  disks.flatMap(({ sizeBytes }, index) => (number(sizeBytes) > MIB ? [{ index, size: size(sizeBytes) }] : []));

/**
 * @param {Api.Domain} domain
 * @param {Api.Backup} backup
 */
function Actions(domain, backup) {
  const { name } = backup;
  const when = minuteOf(backup.createTime);
  const canRestore = can(domain, "RestoreBackup") && backup.state === "BACKUP_STATE_READY";
  const restore = () =>
    confirmRestore(
      domain,
      { disks: backup.disks, since: when },
      {
        title: "Restore this backup",
        confirm: "Restore backup",
        note: "A running server is restarted. To get back only some files, choose “Recover files” instead.",
        typed: serverName(domain),
      },
      async (volumes) =>
        track(await api("RestoreBackup", { name, allowRestart: true, volumes }), "The backup was restored."),
    );
  const remove = () =>
    confirmLoss({
      title: "Delete this backup",
      confirm: "Delete backup",
      loses: `The backup of ${when} will be lost. The server and its other backups are not affected.`,
      run: () => api("DeleteBackup", { name }).then(() => notify("The backup is being deleted.")),
    });
  const disabled = domain.spec?.disks?.some(isBackupDisk);
  return html`${canRestore && Button({ label: "Recover files", disabled, run: () => mount(backup) })}
  ${Menu({
    name: `Actions for the backup of ${when}`,
    items: [
      canRestore && { label: "Restore", run: restore },
      can(domain, "DeleteBackup") &&
        (backup.byTenant || !isCustomer()) && { label: "Delete", danger: true, run: remove },
    ],
  })}`;
}

/** @param {Api.Backup} backup */
function mount(backup) {
  const options = disksOf(backup).map(({ index, size }, at) => ({
    value: String(index),
    label: `Disk ${at + 1} (${size})`,
  }));
  openForm({
    title: "Recover files",
    confirm: "Mount backup",
    body: html`<p>
        The backup of ${minuteOf(backup.createTime)} is attached to the server as an extra, read-only disk, from which
        you can copy files. Nothing on the server is overwritten, and it keeps running.
      </p>
      ${options.length > 1 && Select({ label: "Disk", name: "disk", options })}`,
    async run(form) {
      const extraDisk = { disk: form.number("disk") };
      track(await api("RestoreBackup", { name: backup.name, extraDisk }), "The backup is mounted.");
    },
  });
}

/** @param {Api.Domain} domain */
function Mounted(domain) {
  const eject = () =>
    openForm({
      title: "Eject the backup",
      confirm: "Eject backup",
      body: html`<p>Unmount the disk in the server first. The backup itself is kept.</p>`,
      run: async () => track((await api("EjectBackup", { name: domain.name })).operation, "The backup was ejected."),
    });
  const linux = html`<ol class="steps">
    <li>
      In the server, become root (sudo -i) and find the new disk. It is the last one, and has 1 in the column RO.
      ${Code("lsblk -o NAME,SIZE,RO,FSTYPE")}
    </li>
    <li>
      Mount its largest partition, using its name instead of vdc1. For XFS, the options are ro,norecovery,nouuid.
      ${Code("mount -o ro,noload /dev/vdc1 /mnt")}
    </li>
    <li>Copy your files from /mnt. Then unmount the disk, and eject the backup.${Code("umount /mnt")}</li>
  </ol>`;
  const windows = html`<p>
    Bring the new disk online in Disk Management, copy your files, and take it offline again.
  </p>`;
  return Card({
    title: "A backup is mounted",
    text: "Eject it before the next reboot, or the server may start from the wrong disk.",
    actions: can(domain, "EjectBackup") && Button({ label: "Eject backup", run: eject }),
    children: domain.spec?.guestSystem === "GUEST_SYSTEM_WINDOWS" ? windows : linux,
  });
}
