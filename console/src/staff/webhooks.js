// @ts-check
// Webhooks, and the events that have not reached them.

import {
  Ago,
  api,
  Banner,
  Button,
  Card,
  confirmLoss,
  Copy,
  Details,
  html,
  Loaded,
  may,
  Menu,
  Name,
} from "../ui/kit.js";
import { navigate, notify, openForm, PageHeader, plural, Secret, short, Status, Table, TextArea } from "../ui/kit.js";
import { saveEdits, TextField, time, useApi, usePaged } from "../ui/kit.js";
import { IdField, readList, readName } from "./parts/forms.js";
import { Titled } from "./parts/pickers.js";
import { count } from "./parts/quantity.js";

const REFRESH_MS = 10_000;

/** @param {import("../ui/kit.js").FormValues} form */
const readWebhook = (form) => ({ url: form.text("url"), reasons: readList(form, "reasons") });

/** @param {Api.Webhook} held One without a name is created. */
function edit(held) {
  const hint = "Such as DOMAIN_SUSPENDED or REVERSE_DNS_CHANGED, one per line. If empty, all events are sent.";
  openForm({
    title: held.name ? `Edit ${short(held.name)}` : "Create a webhook",
    confirm: held.name ? "Save webhook" : "Create webhook",
    body: [
      !held.name && IdField("billing"),
      TextField({ label: "URL", name: "url", type: "url", value: held.url, placeholder: "https://example.com/hook" }),
      TextArea({ label: "Event reasons", name: "reasons", value: held.reasons?.join("\n"), optional: true, hint }),
    ],
    async run(form) {
      const name = held.name ?? readName(form, "webhooks");
      if (held.name) {
        return saveEdits(form, {
          opened: held,
          read: readWebhook,
          load: async () => (await api("ListWebhooks", {})).webhooks?.find((each) => each.name === name),
          store: ({ changed, updateMask }) => api("UpdateWebhook", { webhook: { name, ...changed }, updateMask }),
        });
      }
      const { secret } = await api("CreateWebhook", { webhook: { name, ...readWebhook(form) } });
      return Secret({ label: "Signing secret", value: secret });
    },
  });
}

/** @param {Api.Webhook} webhook */
function rotate({ name }) {
  openForm({
    title: `Rotate the secret of ${short(name)}`,
    confirm: "Rotate secret",
    body: html`<p>For 24 hours, deliveries are signed with both secrets. After that, the old one stops working.</p>`,
    async run() {
      const { secret } = await api("UpdateWebhook", { webhook: { name }, rotateSecret: true });
      return Secret({ label: "Signing secret", value: secret });
    },
  });
}

/** @param {Api.Webhook} webhook */
function remove({ name, pending = 0, failed = 0 }) {
  confirmLoss({
    title: `Delete the webhook ${short(name)}`,
    loses: `Its secret and ${plural(pending + failed, "undelivered event")} will be lost, and no further events are sent.`,
    confirm: "Delete webhook",
    run: () => api("DeleteWebhook", { name }).then(() => navigate("webhooks")),
  });
}

/** @param {Api.Webhook} webhook */
const Actions = (webhook) =>
  may("UpdateWebhook") &&
  Menu({
    name: `Actions for ${short(webhook.name)}`,
    items: [
      { label: "Edit", run: () => edit(webhook) },
      { label: "Rotate secret", run: () => rotate(webhook) },
      { label: "Delete", danger: true, run: () => remove(webhook) },
    ],
  });

/** @param {Api.Webhook} webhook */
function State({ failed, pending }) {
  if (failed) return Status(`${count(failed)} failed`, "bad");
  return pending ? Status(`${count(pending)} pending`, "busy") : Status("up to date", "good");
}

export function WebhooksPage() {
  const create = Button({ label: "Create webhook", tone: "primary", icon: "plus", run: () => edit({}) });
  return html`${PageHeader({
    title: "Webhooks",
    subtitle: "Events are posted to these URLs as signed JSON.",
    actions: may("CreateWebhook") && create,
  })}
  ${Table({
    label: "Webhooks",
    from: useApi("ListWebhooks", {}, REFRESH_MS),
    rows: (data) => data.webhooks,
    columns: [
      { title: "Webhook", cell: Titled },
      { title: "URL", cell: ({ url }) => html`<span class="mono long">${url}</span>` },
      { title: "Events", cell: ({ reasons }) => (reasons ? plural(reasons.length, "reason") : "All") },
      { title: "Deliveries", cell: State },
      { title: "Actions", actions: true, cell: Actions },
    ],
    empty: {
      icon: "bell",
      title: "No webhooks yet",
      text: "A webhook keeps a billing system or DNS server up to date.",
    },
  })}`;
}

/** @param {import("../ui/kit.js").PageProps} props */
export function WebhookPage({ id }) {
  const name = `webhooks/${id}`;
  const { data, error } = useApi("ListWebhooks", {}, REFRESH_MS);
  const webhook = data?.webhooks?.find((each) => each.name === name);
  const deliveries = usePaged("ListDeliveries", { name }, 50, REFRESH_MS);
  const retry = Button({
    label: "Retry now",
    tone: "primary",
    disabled: !webhook?.pending && !webhook?.failed,
    run: () => api("RetryDeliveries", { name }).then(() => notify("The deliveries are being retried.")),
  });
  const facts = webhook && [
    webhook.dropped &&
      Banner({ tone: "warn", children: `Events discarded from the full queue: ${count(webhook.dropped)}.` }),
    Card({ children: Details({ URL: Copy(webhook.url), Events: webhook.reasons?.join(", ") ?? "All" }) }),
  ];
  return html`${PageHeader({
      title: id,
      badges: webhook && State(webhook),
      back: { href: "#/webhooks", label: "Webhooks" },
      actions: webhook && [retry, Actions(webhook)],
    })}
    ${Loaded({ from: { data, error }, children: () => facts })}
    <h2>Undelivered events</h2>
    ${Table({
      label: "Undelivered events",
      from: deliveries,
      pager: deliveries.pager,
      rows: (page) => page.deliveries,
      key: (delivery) => delivery.id,
      columns: [
        { title: "Event", cell: ({ event }) => html`<span class="mono">${event?.reason}</span>` },
        { title: "Subject", cell: ({ event }) => html`<${Name} of=${event?.subject} />` },
        { title: "Occurred", cell: ({ event }) => html`<${Ago} at=${event?.time} />` },
        { title: "Attempts", numeric: true, cell: ({ attempts = 0 }) => attempts },
        { title: "Last error", cell: (delivery) => delivery.error },
        { title: "Next attempt", cell: ({ nextAttemptTime: at }) => (at ? time(at) : Status("failed")) },
      ],
      empty: { icon: "check", title: "All events were delivered" },
    })}`;
}
