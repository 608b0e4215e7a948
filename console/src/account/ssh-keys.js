// @ts-check
// A customer's stored SSH keys.

import { dateOf } from "../server/model.js";
import {
  api,
  Button,
  canOrder,
  Checkbox,
  confirmLoss,
  html,
  notify,
  openForm,
  PageHeader,
  Table,
  TextArea,
  TextField,
  useApi,
} from "../ui/kit.js";

/**
 * Keeps a private key that was pasted by mistake from leaving the browser.
 * @param {string} text
 */
function checkPublicKey(text) {
  if (/PRIVATE KEY|PuTTY-User-Key-File/.test(text)) {
    throw new Error(
      "This is a private key, which must stay secret. Paste the public key, from the file that ends in .pub.",
    );
  }
  return text;
}

/**
 * The fields that choose the keys for an installation.
 * @param {Api.SshKey[] | undefined} stored
 * @param {(publicKey: string) => boolean | undefined} isChosen
 * @param {string} hint
 */
export function KeyFields(stored, isChosen, hint) {
  /** @param {Api.SshKey} key */
  const choice = ({ publicKey: value = "", ...key }) =>
    html`<div key=${key.name}>
      ${Checkbox({ label: nameOf(key), name: "keys", value, hint: key.fingerprint, checked: isChosen(value) })}
    </div>`;
  const label = stored ? "Other SSH keys" : "SSH keys";
  return [
    stored &&
      html`<fieldset>
        <legend>Stored SSH keys</legend>
        <div class="stack">${stored.map(choice)}</div>
      </fieldset>`,
    TextArea({ label, name: "otherKeys", optional: true, rows: 2, placeholder: "ssh-ed25519 AAAA…", hint }),
  ];
}

/** @param {import("../ui/kit.js").FormValues} form */
export function readKeyFields(form) {
  const typed = checkPublicKey(form.text("otherKeys"));
  // A key in PuTTY's format spans several lines.
  const others = typed.startsWith("----") ? [typed] : form.lines("otherKeys").filter((line) => !line.startsWith("#"));
  return [...new Set([...form.all("keys"), ...others])];
}

export function SshKeys() {
  return html`${PageHeader({
    title: "SSH keys",
    subtitle: `Stored keys are offered when you ${canOrder() ? "create or " : ""}reinstall a server.`,
    actions: Button({ label: "Add SSH key", icon: "plus", tone: "primary", run: add }),
  })}
  ${Table({
    label: "SSH keys",
    from: useApi("ListSshKeys", {}),
    rows: (data) => data.sshKeys,
    columns: [
      { title: "Name", cell: (key) => html`<strong>${nameOf(key)}</strong>` },
      { title: "Fingerprint", cell: (key) => html`<span class="mono">${key.fingerprint}</span>` },
      { title: "Added", cell: (key) => dateOf(key.createTime) },
      {
        title: "Actions",
        actions: true,
        cell: (key) => Button({ label: "Delete", name: `Delete ${nameOf(key)}`, run: () => remove(key) }),
      },
    ],
    empty: {
      icon: "key",
      title: "No SSH keys yet",
      text: "Create one with ssh-keygen on your computer, and add its public half here.",
    },
  })}`;
}

/** @param {Api.SshKey} key */
const nameOf = (key) => key.displayName ?? "Unnamed key";

function add() {
  const hint = "The content of a file such as ~/.ssh/id_ed25519.pub. PuTTY's format works too.";
  openForm({
    title: "Add an SSH key",
    confirm: "Add SSH key",
    body: html`${TextArea({ label: "Public key", name: "key", placeholder: "ssh-ed25519 AAAA…", hint })}
    ${TextField({ label: "Name", name: "name", optional: true, maxLength: 255, hint: "By default, the comment at the end of the key." })}`,
    async run(form) {
      await api("CreateSshKey", {
        sshKey: { publicKey: checkPublicKey(form.text("key")), displayName: form.text("name") },
      });
      notify("The SSH key was added.");
    },
  });
}

/** @param {Api.SshKey} key */
function remove(key) {
  confirmLoss({
    title: `Delete ${nameOf(key)}`,
    confirm: "Delete SSH key",
    loses: "The key is no longer offered for new installations. Servers that already have it keep accepting it.",
    run: () => api("DeleteSshKey", { name: key.name }).then(() => notify("The SSH key was deleted.")),
  });
}
