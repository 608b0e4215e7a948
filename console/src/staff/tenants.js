// @ts-check
// Tenants: their list, quotas, domains and statements.

import { Statements } from "../account/costs.js";
import { Ago, AmountField, api, Button, Card, Checkbox, confirmLoss, Details, html, Loaded, may } from "../ui/kit.js";
import { Menu, Meter, navigate, notify, openForm, PageHeader, short, size, Table, TextField, time } from "../ui/kit.js";
import { saveEdits, useApi, usePaged } from "../ui/kit.js";
import { DomainList } from "./domains.js";
import { FilterBar, NO_MATCHES, TextFilter, useFilters } from "./parts/filters.js";
import { CreateLink, IdField, Limit, More, readLimit, readName, Row } from "./parts/forms.js";
import { SLOW_MS, Titled, titleOf } from "./parts/pickers.js";
import { count, Quantity, readSize, SIZES } from "./parts/quantity.js";
import { offerLink } from "./sign-on-link.js";

/** @typedef {import("../ui/kit.js").PageProps} PageProps */
/** @typedef {{ name: keyof Api.Quota, label: string, isSize?: boolean, usual?: string, ordering?: string }} Resource */

/** @type {Resource[]} */
const RESOURCES = [
  { name: "domains", label: "Domains", ordering: "100" },
  { name: "vcpus", label: "vCPUs" },
  { name: "memoryBytes", label: "Memory", isSize: true },
  { name: "diskBytes", label: "Disk", isSize: true, ordering: String(10 * 1024 * SIZES.GiB) },
  { name: "ipv4Addresses", label: "IPv4 addresses" },
  { name: "privateNetworks", label: "Private networks", usual: "16" },
  { name: "images", label: "Own images", usual: "5" },
  { name: "imageBytes", label: "Image storage", isSize: true, usual: String(100 * SIZES.GiB) },
];

/**
 * @param {Api.Tenant} tenant
 * @param {Resource} resource
 */
const limitOf = (tenant, { name, usual, ordering }) =>
  tenant.quota?.[name] ?? (tenant.ordering ? ordering : undefined) ?? usual;

/**
 * @param {Api.Tenant} tenant
 * @param {Resource} resource
 */
function usage(tenant, resource) {
  const [{ used }, { name, isSize }] = [tenant, resource];
  const [show, limit] = [isSize ? size : count, limitOf(tenant, resource)];
  return limit === undefined ? show(used?.[name]) : `${show(used?.[name])} of ${show(limit)}`;
}

/** @param {PageProps} props */
export function TenantsPage({ query }) {
  const filters = useFilters(query);
  const run = () => editTenant({}, (created) => navigate(created.name ?? "tenants"));
  const create = may("CreateTenant") && Button({ label: "Create tenant", tone: "primary", icon: "plus", run });
  return html`${PageHeader({ title: "Tenants", subtitle: "Your customers, and their quotas.", actions: create })}
    ${FilterBar(filters, TextFilter({ filters, name: "q", label: "Find a tenant", placeholder: "Name or billing ID" }))}
    <${Tenants} search=${filters.get("q")} />`;
}

/** @param {{ search: string }} props */
function Tenants({ search }) {
  const tenants = usePaged("ListTenants", { search }, 50, SLOW_MS);
  const text = "Create one here, or let your billing system create one for each customer.";
  return Table({
    label: "Tenants",
    from: tenants,
    pager: tenants.pager,
    rows: (data) => data.tenants,
    columns: [
      { title: "Tenant", cell: Titled },
      { title: "Billing ID", cell: (tenant) => tenant.externalId },
      ...RESOURCES.slice(0, 4).map((resource) => ({
        title: resource.label,
        numeric: true,
        cell: (/** @type {Api.Tenant} */ tenant) => usage(tenant, resource),
      })),
      { title: "Created", cell: (tenant) => html`<${Ago} at=${tenant.createTime} />` },
    ],
    empty: search ? { title: NO_MATCHES.title } : { icon: "users", title: "No tenants yet", text },
  });
}

/** @param {PageProps} props */
export function TenantPage({ id, query }) {
  const name = `tenants/${id}`;
  const held = useApi("GetTenant", { name }, 15_000);
  const statement = useApi("GetStatement", held.data ? { tenant: name } : null, SLOW_MS);
  /** @param {Api.Statement} current */
  const statements = (current) => (held.data?.ordering || current.currency || current.lines) && Statements({ current });
  /** @param {Api.Tenant} tenant */
  function summary(tenant) {
    const meters = RESOURCES.map((resource) => {
      const total = limitOf(tenant, resource);
      const text = usage(tenant, resource) + (total === undefined ? ", no limit" : "");
      return Meter({ label: resource.label, used: tenant.used?.[resource.name], total, text });
    });
    const facts = Details({
      ID: id,
      "Billing ID": tenant.externalId,
      Ordering: tenant.ordering ? "Enabled" : "Disabled",
      Created: time(tenant.createTime),
    });
    return Card({
      children: html`<div class="meters">${meters}</div>
        ${facts}`,
    });
  }
  return html`${PageHeader({
      title: titleOf(held.data ?? { name }),
      back: { href: "#/tenants", label: "Tenants" },
      actions: held.data && TenantActions(held.data),
    })}
    ${Loaded({ from: held, children: summary })}
    <h2>Domains</h2>
    ${DomainList({ query, fixed: { tenant: id } })} ${held.data && Loaded({ from: statement, children: statements })}`;
}

/** @param {Api.Tenant} tenant */
function TenantActions(tenant) {
  const id = short(tenant.name);
  const link = () => offerLink(`all resources of ${id}`, () => api("CreateTenantLink", { name: tenant.name }));
  const remove = () =>
    confirmLoss({
      title: `Delete the tenant ${id}`,
      loses:
        "The tenant and its quota will be deleted, and its tokens revoked. Its domains and volumes must be deleted first.",
      confirm: "Delete tenant",
      typed: id,
      async run() {
        await api("DeleteTenant", { name: tenant.name });
        notify(`The tenant ${id} was deleted.`);
        navigate("tenants");
      },
    });
  return [
    may("OrderDomain") && CreateLink("Order VPS", `order?tenant=${id}`),
    may("UpdateTenant") && Button({ label: "Edit", run: () => editTenant(tenant) }),
    may("CreateTenantLink") && Button({ label: "Sign-on link", run: link }),
    Menu({
      name: `Actions for ${id}`,
      items: [
        may("AddCredit") && { label: "Add a credit", run: () => addCredit(tenant.name) },
        may("DeleteTenant") && { label: "Delete", danger: true, run: remove },
      ],
    }),
  ];
}

/** @param {string} [tenant] */
const addCredit = (tenant) =>
  openForm({
    title: `Add a credit for ${short(tenant)}`,
    confirm: "Add credit",
    body: [
      AmountField({ label: "Amount", name: "amount", placeholder: "", hint: "It cannot be removed again." }),
      TextField({ label: "Reason", name: "reason", maxLength: 255, hint: "The customer sees it in the statement." }),
    ],
    async run(form) {
      await api("AddCredit", { tenant, amount: form.text("amount"), reason: form.text("reason") });
      notify("The credit was added to this month's statement.");
    },
  });

/** @param {import("../ui/kit.js").FormValues} form */
function readTenant(form) {
  /** @type {Api.Tenant["quota"]} */
  const quota = {};
  for (const { name, isSize } of RESOURCES) {
    quota[name] = isSize ? readSize(form, name) : readLimit(form, name)?.toString();
  }
  const [displayName, externalId] = [form.text("displayName"), form.text("externalId")];
  return {
    displayName,
    externalId,
    quota,
    ordering: form.checked("ordering"),
    spendingLimit: form.text("spendingLimit"),
  };
}

/**
 * Opens the form for a tenant. One without a name is created.
 * @param {Api.Tenant} held
 * @param {(created: Api.Tenant) => void} [onCreated]
 */
export function editTenant(held, onCreated) {
  const limits = RESOURCES.map(({ name, label, isSize, usual, ordering }) => {
    const limit = usual ?? ordering;
    const placeholder = limit ? `${usual ? "Default" : "With ordering"}: ${isSize ? size(limit) : limit}` : "Unlimited";
    const field = { label, name, placeholder, value: held.quota?.[name] };
    return isSize ? Quantity({ ...field, units: SIZES, unit: "GiB" }) : Limit(field);
  });
  /** @param {import("../ui/kit.js").FormValues} form */
  async function run(form) {
    const name = held.name ?? readName(form, "tenants");
    if (held.name) {
      await saveEdits(form, {
        opened: held,
        read: readTenant,
        load: () => api("GetTenant", { name }),
        async store({ changed: { externalId, ...changed }, etag }) {
          const updateMask = Object.keys(changed).join();
          if (updateMask) await api("UpdateTenant", { tenant: { name, ...changed }, updateMask, etag });
          if (externalId !== undefined) await api("SetExternalId", { name, externalId });
        },
      });
    } else {
      const created = await api("CreateTenant", { tenant: { name, ...readTenant(form) } });
      onCreated?.(created);
    }
    notify(`The tenant ${short(name)} was ${held.name ? "saved" : "created"}.`);
  }
  openForm({
    title: held.name ? `Edit ${short(held.name)}` : "Create a tenant",
    confirm: held.name ? "Save tenant" : "Create tenant",
    run,
    body: [
      !held.name && IdField("acme"),
      Row(
        TextField({ label: "Display name", name: "displayName", value: held.displayName, optional: true }),
        TextField({ label: "Billing ID", name: "externalId", value: held.externalId, optional: true }),
      ),
      Checkbox({
        label: "Enable ordering",
        name: "ordering",
        checked: held.ordering,
        hint: "The tenant creates, resizes and deletes domains and volumes itself.",
      }),
      AmountField({
        label: "Monthly spending limit",
        name: "spendingLimit",
        value: held.spendingLimit,
        placeholder: "Unlimited",
        hint: "Orders that would exceed it are rejected. Nothing is stopped.",
      }),
      held.name
        ? html`<h3>Quota</h3>
            ${Row(...limits)}`
        : More("Quota", Row(...limits)),
    ],
  });
}
