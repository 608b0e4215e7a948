// @ts-check
// API tokens, and the sessions of people who signed in through OpenID Connect.

import { useState } from "preact/hooks";
import { Ago, api, Button, Checkbox, component, html, me, openForm } from "../ui/kit.js";
import { PageHeader, Secret, Select, short, Status, Table, time, usePaged } from "../ui/kit.js";
import { revokeToken, rotateToken } from "../ui/token-actions.js";
import { IdField, labelOf, Limit, readChoice, readName, Row } from "./parts/forms.js";
import { Link, nameOf, SLOW_MS, TenantField } from "./parts/pickers.js";

const DAY = 86400;

/** @type {{ value: Api.Role, label: string, hint: string }[]} */
export const ROLES = [
  {
    value: "ROLE_SUPPORT",
    label: "Support",
    hint: "Reads almost everything. Uses power actions, rescue and consoles.",
  },
  { value: "ROLE_BILLING", label: "Billing", hint: "Sells, changes and deletes domains. Manages plans and tenants." },
  { value: "ROLE_OPERATOR", label: "Operator", hint: "Manages nodes, migrations, images, networks and locations." },
  { value: "ROLE_ADMINISTRATOR", label: "Administrator", hint: "Can make every call." },
  { value: "ROLE_TENANT", label: "Tenant", hint: "Manages only the resources of one tenant." },
];

const LIFETIMES = [
  ...[7, 30, 90, 365].map((days) => ({ value: `${days * DAY}s`, label: `In ${days} days` })),
  { value: "", label: "Never" },
];

const RoleFields = component(() => {
  const [chosen, onChange] = useState("");
  const { value, hint } = ROLES.find((role) => role.value === chosen) ?? ROLES[0];
  return html`${Select({ label: "Role", name: "role", options: ROLES, value, hint, onChange })}
  ${value === "ROLE_TENANT" && TenantField({ label: "Tenant", name: "tenant" })}
  ${value === "ROLE_TENANT" && Checkbox({ label: "May order", name: "mayOrder", hint: "Applies while ordering is enabled for the tenant." })}`;
});

function create() {
  openForm({
    title: "Create a token",
    confirm: "Create token",
    body: [
      IdField("whmcs", "Names the person or program in the audit log."),
      RoleFields({}),
      Row(
        Select({ label: "Expires", name: "lifetime", options: LIFETIMES }),
        Limit({ label: "Calls per second", name: "rate", min: 1, placeholder: "The role's default" }),
      ),
    ],
    async run(form) {
      const token = {
        name: readName(form, "tokens"),
        role: readChoice(form, "role", ROLES),
        tenant: form.text("tenant"),
        mayOrder: form.checked("mayOrder"),
        callsPerSecond: form.number("rate"),
      };
      const { secret } = await api("CreateToken", { token, lifetime: form.text("lifetime") || undefined });
      return Secret({ label: "Token", value: secret });
    },
  });
}

/** @param {Api.Token} token */
function revoke(token) {
  const { name, person } = token;
  const who = name === me().token?.name ? "You lose" : person ? `${person} loses` : "Everything that uses it loses";
  return revokeToken(
    token,
    short,
    `${who} access at once, including open consoles. A revoked token cannot be restored.`,
  );
}

/** @param {Api.Token} token */
function Actions(token) {
  const id = short(token.name);
  // Only a tenant can rotate the tokens that it has created.
  const isRotatable = !token.person && !(token.tenant && id.startsWith(`${token.tenant}--`));
  return (
    !token.revokeTime &&
    html`${isRotatable && Button({ label: "Rotate", name: `Rotate ${id}`, run: () => rotateToken(token, short) })}
    ${Button({ label: "Revoke", name: `Revoke ${id}`, run: () => revoke(token) })}`
  );
}

export function TokensPage() {
  const tokens = usePaged("ListTokens", {}, 50, SLOW_MS);
  return html`${PageHeader({
    title: "Tokens",
    subtitle: "Access for programs and people, and the sessions of single sign-on.",
    actions: Button({ label: "Create token", tone: "primary", icon: "plus", run: create }),
  })}
  ${Table({
    label: "Tokens",
    from: tokens,
    pager: tokens.pager,
    rows: (data) => data.tokens,
    columns: [
      {
        title: "Token",
        cell: ({ name, person }) =>
          html`<span class="strong">${person ?? short(name)}</span
            >${person && html`<small class="below">${short(name)}</small>`}`,
      },
      {
        title: "Role",
        cell: ({ role, tenant, mayOrder }) =>
          html`${labelOf(ROLES, role)}${mayOrder && ", may order"}<small class="below"
              >${Link(nameOf("tenants", tenant))}</small
            >`,
      },
      {
        title: "State",
        cell: ({ valid, revokeTime }) => Status(valid ? "active" : revokeTime ? "revoked" : "expired"),
      },
      { title: "Last used", cell: ({ lastUseTime }) => (lastUseTime ? html`<${Ago} at=${lastUseTime} />` : "Never") },
      { title: "Expires", cell: ({ expireTime }) => (expireTime ? time(expireTime) : "Never") },
      { title: "Actions", actions: true, cell: Actions },
    ],
    empty: { icon: "key", title: "No tokens yet", text: "Create one with the billing role for your billing system." },
  })}`;
}
