// @ts-check
// The OpenID Connect provider through which staff sign in, and the roles of its groups.

import { useState } from "preact/hooks";
import { api, Button, Card, component, confirmLoss, html, Loaded, notify, Select, Status } from "../ui/kit.js";
import { PageForm, saveEdits, TextArea, TextField, useApi } from "../ui/kit.js";
import { Editor, More, readChoice, readList, Row } from "./parts/forms.js";
import { SLOW_MS } from "./parts/pickers.js";
import { PERIODS, Quantity, readPeriod } from "./parts/quantity.js";
import { ROLES } from "./tokens.js";

const STAFF_ROLES = ROLES.filter(({ value }) => value !== "ROLE_TENANT");
const GROUPS_MAX = 64;

export const OidcSettings = component(() =>
  Loaded({
    from: useApi("GetOidcProvider", {}, SLOW_MS),
    children: (held) => html`<div key=${held.issuer}>${PageForm(held, ProviderForm)}</div>`,
  }),
);

function remove() {
  confirmLoss({
    title: "Remove the identity provider",
    loses:
      "Everyone who signed in through it is signed out, and its settings are lost. Make sure that you have an administrator's token.",
    confirm: "Remove provider",
    run: () => api("DeleteOidcProvider", {}).then(() => notify("The identity provider was removed.")),
  });
}

/**
 * @param {Api.OidcProvider} held
 * @param {(saved?: Api.OidcProvider) => void} reopen
 */
function ProviderForm(held, reopen) {
  const provider = Card({
    title: "Identity provider",
    text: "Staff sign in through OpenID Connect, with the provider's second factor. Tokens keep working.",
    actions: held.issuer && [Status("active"), Button({ label: "Remove provider", run: remove })],
    children: [
      Row(
        TextField({
          label: "Issuer URL",
          name: "issuer",
          type: "url",
          value: held.issuer,
          placeholder: "https://id.example.com/realms/staff",
        }),
        TextField({
          label: "Name on the sign-in button",
          name: "displayName",
          value: held.displayName,
          optional: true,
          maxLength: 64,
        }),
      ),
      Row(
        TextField({ label: "Client ID", name: "clientId", value: held.clientId }),
        TextField({
          label: "Client secret",
          name: "clientSecret",
          type: "password",
          autocomplete: "new-password",
          optional: true,
          placeholder: held.issuer && "Unchanged",
        }),
      ),
      TextArea({
        label: "Redirect URLs",
        name: "redirectUrls",
        rows: 2,
        value: held.redirectUrls?.join("\n") ?? `${location.origin}/`,
        hint: "The addresses of this web UI, one per line. Register the same ones at the provider.",
      }),
      More(
        "More settings",
        Row(
          TextField({
            label: "Scopes",
            name: "scopes",
            value: held.scopes?.join(" "),
            optional: true,
            placeholder: "profile email",
          }),
          TextField({
            label: "Groups claim",
            name: "groupsClaim",
            value: held.groupsClaim,
            optional: true,
            placeholder: "groups",
          }),
          Quantity({
            label: "Session lifetime",
            name: "lifetime",
            value: held.sessionLifetime,
            units: PERIODS,
            unit: "hours",
            placeholder: "12",
          }),
        ),
        TextArea({
          label: "CA certificates",
          name: "caPem",
          value: held.caPem,
          optional: true,
          hint: "In PEM, if the controllers do not trust the provider's CA.",
        }),
      ),
    ],
  });
  const roles = Card({
    title: "Roles",
    text: "The first group that a person belongs to applies. Anyone else is refused.",
    children: GroupRoles({ held: held.roles ?? [{ role: "ROLE_ADMINISTRATOR" }] }),
  });
  /** @param {import("../ui/kit.js").FormValues} form */
  const read = (form) => ({
    issuer: form.text("issuer"),
    displayName: form.text("displayName"),
    clientId: form.text("clientId"),
    clientSecret: form.text("clientSecret"),
    redirectUrls: form.lines("redirectUrls"),
    scopes: readList(form, "scopes"),
    groupsClaim: form.text("groupsClaim"),
    sessionLifetime: readPeriod(form, "lifetime"),
    caPem: form.text("caPem"),
    roles: form
      .all("mapping")
      .map((id) => ({ group: form.text(`group${id}`), role: readChoice(form, `role${id}`, ROLES) })),
  });
  /** @param {import("../ui/kit.js").FormValues} form */
  async function run(form) {
    const saved = await saveEdits(form, {
      opened: held,
      // The defaults in the form of a new provider are edits too.
      read: (values) => (held.issuer || values === form ? read(values) : {}),
      load: () => api("GetOidcProvider", {}),
      always: true,
      store: ({ whole }) => api("SetOidcProvider", { provider: whole }),
    });
    reopen(saved);
    notify("The identity provider was saved.");
  }
  return Editor({ allowed: true, confirm: "Test and save", run, children: [provider, roles] });
}

const GroupRoles = component((/** @type {{ held: Api.GroupRole[] }} */ { held }) => {
  const [rows, setRows] = useState(held.map((mapping, id) => ({ id, ...mapping })));
  const add = () => setRows([...rows, { id: Math.max(0, ...rows.map((row) => row.id)) + 1 }]);
  const editors = rows.map((row, at) => {
    const others = rows.toSpliced(at, 1);
    const raise = () => setRows(others.toSpliced(at - 1, 0, row));
    return html`<fieldset key=${row.id} class="repeated" aria-label="Mapping ${at + 1}">
      <input type="hidden" name="mapping" value=${row.id} />
      ${TextField({ label: "Group", name: `group${row.id}`, value: row.group })}
      ${Select({ label: "Role", name: `role${row.id}`, value: row.role, options: STAFF_ROLES })}
      ${Button({ label: "Move up", name: `Move up mapping ${at + 1}`, tone: "quiet", disabled: at === 0, run: raise })}
      ${Button({ label: "Remove", name: `Remove mapping ${at + 1}`, tone: "quiet", disabled: !others.length, run: () => setRows(others) })}
    </fieldset>`;
  });
  return html`${editors}
    <div class="buttons">
      ${Button({ label: "Add group", icon: "plus", disabled: rows.length >= GROUPS_MAX, run: add })}
    </div>`;
});
