// @ts-check
// Backup targets: S3 buckets and mounted directories.

import { useState } from "preact/hooks";
import { Ago, api, Banner, Button, Checkbox, component, confirmLoss, html, may, Menu, notify } from "../ui/kit.js";
import { openForm, PageHeader, saveEdits, Select, short, Status, Table, TextArea, TextField } from "../ui/kit.js";
import { generateMasterKey } from "./master-key.js";
import { IdField, More, readName, Row } from "./parts/forms.js";
import { useTargets } from "./parts/pickers.js";
import { amount, PERIODS, Quantity, readPeriod } from "./parts/quantity.js";

/** @typedef {import("../ui/kit.js").FormValues} FormValues */

const KINDS = [
  { value: "s3", label: "S3 bucket" },
  { value: "directory", label: "Mounted directory" },
];

/** @param {Api.BackupTarget} target */
function ClusterState({ skipClusterState, clusterStateError, clusterStateTime, writeRefusal }) {
  if (writeRefusal) return html`Read only<small class="below">${writeRefusal}</small>`;
  if (skipClusterState) return "Not stored here";
  if (clusterStateError) return html`${Status("failed")}<small class="below">${clusterStateError}</small>`;
  return clusterStateTime ? html`Stored <${Ago} at=${clusterStateTime} />` : "Not stored yet";
}

export function BackupTargetsPage() {
  const create = Button({ label: "Add backup target", tone: "primary", icon: "plus", run: createTarget });
  /** @param {Api.BackupTarget} target */
  const actions = (target) =>
    Menu({
      name: `Actions for ${short(target.name)}`,
      items: [
        { label: "Edit", run: () => edit(target) },
        { label: "Remove", danger: true, run: () => remove(target) },
      ],
    });
  return html`${PageHeader({
    title: "Backup targets",
    subtitle: "Storage for encrypted backups. A plan names its target and its schedule.",
    actions: may("CreateBackupTarget") && create,
  })}
  ${Table({
    label: "Backup targets",
    from: useTargets(),
    rows: (targets) => targets,
    columns: [
      { title: "Target", cell: ({ name }) => html`<span class="strong">${short(name)}</span>` },
      {
        title: "Storage",
        cell: ({ s3, directory }) =>
          html`<span class="mono long">${s3 ? `s3://${s3.bucket}/${s3.prefix ?? ""}` : directory}</span>
            <small class="below long">${s3?.endpoint}</small>`,
      },
      { title: "Verified every", cell: ({ verifyInterval }) => amount(verifyInterval, PERIODS) || "60 days" },
      { title: "Cluster state", cell: ClusterState },
      may("UpdateBackupTarget") && { title: "Actions", actions: true, cell: actions },
    ],
    empty: { icon: "archive", title: "No backup targets yet", text: "Without a target, no domain is backed up." },
  })}`;
}

/**
 * @param {Api.S3Location} s3
 * @param {boolean} isNew
 */
const Credentials = ({ endpoint, accessKeyId }, isNew) => [
  TextField({
    label: "Endpoint",
    name: "endpoint",
    type: "url",
    value: endpoint,
    placeholder: "https://s3.example.com",
  }),
  Row(
    TextField({ label: "Access key ID", name: "accessKeyId", value: accessKeyId }),
    TextField({
      label: "Secret access key",
      name: "secretAccessKey",
      type: "password",
      autocomplete: "new-password",
      optional: !isNew,
      placeholder: isNew ? "" : "Unchanged",
    }),
  ),
];

/** @param {string} [value] */
const Certificates = (value) =>
  TextArea({
    label: "CA certificates",
    name: "caPem",
    value,
    optional: true,
    rows: 3,
    hint: "In PEM, if the hosts do not trust the server's CA.",
  });

/** @param {Api.BackupTarget} target */
function Settings({ verifyInterval, keepDeleted, skipClusterState }) {
  const days = { units: PERIODS, unit: "days" };
  return [
    Row(
      Quantity({ label: "Verify backups every", name: "verify", value: verifyInterval, placeholder: "7", ...days }),
      Quantity({
        label: "Keep backups of deleted domains for",
        name: "keep",
        value: keepDeleted,
        placeholder: "30",
        ...days,
      }),
    ),
    Checkbox({ label: "Store the cluster's state here every hour", name: "state", checked: !skipClusterState }),
  ];
}

/** @param {FormValues} form */
const readSettings = (form) => ({
  verifyInterval: readPeriod(form, "verify"),
  keepDeleted: readPeriod(form, "keep"),
  skipClusterState: !form.checked("state"),
});

/** @param {FormValues} form */
const readCredentials = (form) => ({
  endpoint: form.text("endpoint"),
  accessKeyId: form.text("accessKeyId"),
  secretAccessKey: form.text("secretAccessKey"),
  caPem: form.text("caPem"),
});

const Storage = component(() => {
  const [kind, onChange] = useState("s3");
  const isS3 = kind === "s3";
  const bucket = Row(
    TextField({ label: "Bucket", name: "bucket" }),
    TextField({ label: "Prefix", name: "prefix", optional: true }),
    TextField({ label: "Region", name: "region", optional: true, placeholder: "us-east-1" }),
  );
  const hint = "Every node and controller must have it mounted.";
  return [
    Row(IdField("offsite"), Select({ label: "Storage", name: "kind", options: KINDS, onChange })),
    isS3 && [Credentials({}, true), bucket],
    !isS3 && TextField({ label: "Directory", name: "directory", placeholder: "/mnt/backups", hint }),
    MasterKey({}),
    More(
      "More settings",
      Settings({}),
      isS3 && [Checkbox({ label: "Put the bucket in the host name", name: "virtualHosted" }), Certificates()],
    ),
  ];
});

const MasterKey = component(() => {
  const [key, setKey] = useState(/** @type {Awaited<ReturnType<typeof generateMasterKey>> | undefined} */ (undefined));
  async function download() {
    const generated = key ?? (await generateMasterKey());
    const href = URL.createObjectURL(new Blob([generated.file], { type: "application/octet-stream" }));
    Object.assign(document.createElement("a"), { href, download: "drover-master.key" }).click();
    setKey(generated);
  }
  const field = {
    label: "Master public key",
    name: "publicKey",
    pattern: "\\s*drover-public-[0-9a-fA-F]+\\s*",
    title: "The public key, which begins with drover-public-",
  };
  const generated = html`<div class="stack tight">
    ${TextField({ ...field, value: key?.publicKey, readOnly: true })}
    ${Banner({ tone: "warn", children: "Without the key file, backups cannot be restored after the cluster is lost. Drover has no copy." })}
    ${Checkbox({ label: "I have stored the key file outside the cluster", name: "stored" })}
    <input type="hidden" name="generated" />
    <input type="hidden" name="stateKey" value=${key?.stateKey} />
  </div>`;
  return html`<div class="buttons">
      ${Button({ label: key ? "Download again" : "Generate and download key", icon: "key", run: download })}
      <small>The secret half stays on your computer.</small>
    </div>
    ${key ? generated : TextField({ ...field, placeholder: "drover-public-…", hint: "Generate a key, or paste the public half of one." })}`;
});

export function createTarget() {
  openForm({
    title: "Add a backup target",
    confirm: "Test and add",
    wide: true,
    body: Storage({}),
    async run(form) {
      if (form.checked("generated") && !form.checked("stored"))
        throw new Error("Store the key file first, and confirm that.");
      const s3 = {
        ...readCredentials(form),
        bucket: form.text("bucket"),
        prefix: form.text("prefix"),
        region: form.text("region"),
        virtualHosted: form.checked("virtualHosted"),
      };
      const storage = form.text("kind") === "s3" ? { s3 } : { directory: form.text("directory") };
      const name = readName(form, "backupTargets");
      const keys = { masterPublicKey: form.text("publicKey"), stateKey: form.text("stateKey") };
      await api("CreateBackupTarget", {
        target: { name, ...keys, ...storage, ...readSettings(form) },
      });
      notify(`The backup target ${short(name)} was added. Choose it in a plan.`);
    },
  });
}

/** @param {Api.BackupTarget} held */
function edit(held) {
  openForm({
    title: `Edit ${short(held.name)}`,
    confirm: "Test and save",
    wide: true,
    body: [held.s3 && [Credentials(held.s3, false), Certificates(held.s3.caPem)], Settings(held)],
    async run(form) {
      await saveEdits(form, {
        opened: held,
        read: (form) => ({ s3: held.s3 && readCredentials(form), ...readSettings(form) }),
        load: async () => (await api("ListBackupTargets", {})).targets?.find(({ name }) => name === held.name),
        nested: ["s3"],
        always: true,
        // A mask cannot be empty, so a mere test writes one current value back.
        store: ({ whole, updateMask }) =>
          api("UpdateBackupTarget", { target: whole, updateMask: updateMask || "skipClusterState" }),
      });
      notify(`${short(held.name)} was saved.`);
    },
  });
}

/** @param {Api.BackupTarget} target */
function remove({ name }) {
  confirmLoss({
    title: `Remove ${short(name)}`,
    loses:
      "The cluster forgets the target and its credentials, and stops storing its state there. The target's content is not deleted.",
    confirm: "Remove target",
    typed: short(name),
    body: Checkbox({
      label: "Also forget the backups in it",
      name: "forget",
      hint: "They can then be restored only after an import with the master key.",
    }),
    async run(form) {
      await api("DeleteBackupTarget", { name, forgetBackups: form.checked("forget") });
      notify(`${short(name)} was removed.`);
    },
  });
}
