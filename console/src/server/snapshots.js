// @ts-check
// A server's snapshots.

import { imageFromServer, imageFromSnapshot } from "../account/images.js";
import { NameField, ownName } from "../account/fields.js";
import { storagePrice } from "../account/price-note.js";
import {
  api,
  Button,
  Card,
  confirmLoss,
  hasAccount,
  html,
  may,
  Menu,
  notify,
  openForm,
  ownId,
  short,
  Status,
  Table,
  useAll,
  word,
} from "../ui/kit.js";
import { track } from "./activity.js";
import { can, diskBytes, minuteOf, serverName } from "./model.js";
import { confirmRestore } from "./restore.js";

/** @param {import("./model.js").TabProps} props */
export function Snapshots({ domain }) {
  const take = Button({ label: "Take snapshot", icon: "plus", tone: "primary", run: () => takeSnapshot(domain) });
  const capture = Button({ label: "Save as image", run: () => imageFromServer(domain) });
  return Card({
    title: "Snapshots",
    text: "A snapshot returns the disks to an earlier state. It is stored with the server, so it does not replace a backup.",
    actions:
      domain.spec?.disks &&
      html`${hasAccount() && can(domain, "CaptureImage") && capture} ${can(domain, "CreateSnapshot") && take}`,
    children: Table({
      label: "Snapshots",
      from: useAll("ListSnapshots", "snapshots", { domain: domain.name }),
      rows: (all) => all.toSorted((a, b) => Date.parse(b.createTime ?? "") - Date.parse(a.createTime ?? "")),
      columns: [
        { title: "Name", cell: (snapshot) => html`<strong>${ownId(snapshot.name)}</strong>` },
        {
          title: "Status",
          cell: (snapshot) => html`${Status(word(snapshot.state))}<small>${snapshot.stateReason}</small>`,
        },
        { title: "Created", cell: (snapshot) => minuteOf(snapshot.createTime) },
        { title: "Actions", actions: true, cell: (snapshot) => Actions(domain, snapshot) },
      ],
      empty: { icon: "clock", title: "No snapshots yet", text: "Take one before an upgrade, so that you can go back." },
    }),
  });
}

/** @param {Api.Domain} domain */
async function takeSnapshot(domain) {
  const now = new Date().toISOString().slice(0, 19).replace(/\D/g, "");
  openForm({
    title: `Take a snapshot of ${serverName(domain)}`,
    confirm: "Take snapshot",
    body: [NameField(`${short(domain.name).slice(0, 16)}-${now}`), await storagePrice("snapshot", diskBytes(domain))],
    run: async (form) =>
      track(
        await api("CreateSnapshot", { name: ownName("snapshots", form), domain: domain.name }),
        "The snapshot was taken.",
      ),
  });
}

/**
 * @param {Api.Domain} domain
 * @param {Api.Snapshot} snapshot
 */
function Actions(domain, snapshot) {
  const { name } = snapshot;
  const id = ownId(name);
  const isReady = snapshot.state === "SNAPSHOT_STATE_READY";
  const restore = () =>
    confirmRestore(
      domain,
      { disks: snapshot.disks, since: minuteOf(snapshot.createTime) },
      {
        title: `Restore ${id}`,
        confirm: "Restore snapshot",
        note: "A running server is powered off and started again. The snapshot is kept.",
      },
      async (volumes) =>
        track(await api("RestoreSnapshot", { name, allowRestart: true, volumes }), `${id} was restored.`),
    );
  const remove = () =>
    confirmLoss({
      title: `Delete ${id}`,
      confirm: "Delete snapshot",
      loses: `The state of ${minuteOf(snapshot.createTime)} will be lost. The server's current data is not affected.`,
      run: () => api("DeleteSnapshot", { name }).then(() => notify(`${id} was deleted.`)),
    });
  return Menu({
    name: `Actions for ${id}`,
    items: [
      isReady && can(domain, "RestoreSnapshot") && { label: "Restore", run: restore },
      isReady &&
        hasAccount() &&
        may("CreateImage") && { label: "Create image", run: () => imageFromSnapshot(domain, snapshot) },
      can(domain, "DeleteSnapshot") && { label: "Delete", danger: true, run: remove },
    ],
  });
}
