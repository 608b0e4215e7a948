// @ts-check
// A customer's API tokens.

import { dateOf } from "../server/model.js";
import {
  api,
  Button,
  canOrder,
  Checkbox,
  Code,
  html,
  me,
  openForm,
  ownId,
  PageHeader,
  Secret,
  Select,
  Status,
  Table,
  useAll,
} from "../ui/kit.js";
import { revokeToken, rotateToken } from "../ui/token-actions.js";
import { NameField, ownName } from "./fields.js";

const LIFETIMES = [
  ...[30, 90, 365].map((days) => ({ value: `${days * 86_400}s`, label: `After ${days} days` })),
  { value: "", label: "Never" },
];

export function Tokens() {
  /** @param {Api.Token} token */
  const Actions = (token) =>
    !token.revokeTime &&
    html`${Button({ label: "Rotate", name: `Rotate ${ownId(token.name)}`, run: () => rotateToken(token, ownId) })}
    ${Button({ label: "Revoke", name: `Revoke ${ownId(token.name)}`, run: () => revoke(token) })}`;
  return html`${PageHeader({
    title: "API tokens",
    subtitle: `A token ${canOrder() ? "that may order " : ""}lets a script do everything that you can do here, and nothing outside your account.`,
    actions: Button({ label: "Create token", icon: "plus", tone: "primary", run: create }),
  })}
  ${Table({
    label: "API tokens",
    from: useAll("ListTokens", "tokens", {}),
    rows: (tokens) => tokens,
    columns: [
      { title: "Name", cell: (token) => html`<strong>${ownId(token.name)}</strong>` },
      {
        title: "Status",
        cell: ({ valid, revokeTime }) => Status(valid ? "active" : revokeTime ? "revoked" : "expired"),
      },
      canOrder() && { title: "May order", cell: ({ mayOrder }) => (mayOrder ? "Yes" : "No") },
      { title: "Last used", cell: ({ lastUseTime }) => (lastUseTime ? dateOf(lastUseTime) : "Never") },
      { title: "Expires", cell: ({ expireTime }) => (expireTime ? dateOf(expireTime) : "Never") },
      { title: "Actions", actions: true, cell: Actions },
    ],
    empty: { icon: "lock", title: "No API tokens yet", text: "Create one to manage your servers from scripts." },
  })}`;
}

function create() {
  const hint = "The token can create, resize and delete servers and volumes at your cost, and manage shared firewalls.";
  openForm({
    title: "Create an API token",
    confirm: "Create token",
    body: html`${NameField()}${Select({ label: "Expires", name: "lifetime", options: LIFETIMES, value: LIFETIMES[1].value })}
    ${canOrder() && Checkbox({ label: "May order", name: "mayOrder", hint })}`,
    async run(form) {
      const token = { name: ownName("tokens", form), mayOrder: form.checked("mayOrder") };
      const request = { token, lifetime: form.text("lifetime") || undefined };
      const { secret } = await api("CreateToken", request);
      return html`${Secret({ label: "API token", value: secret })}
        <p>To try it, put it into the variable TOKEN and run:</p>
        ${Code(`curl -H "Authorization: Bearer $TOKEN" ${location.origin}/v1/whoami`)}`;
    },
  });
}

/** @param {Api.Token} token */
function revoke(token) {
  const own = token.name === me().token?.name ? " You are signed in with it, and will be signed out." : "";
  return revokeToken(token, ownId, `Scripts that use this token lose access at once.${own}`);
}
