// @ts-check
// A customer's volumes: disks that outlive the servers to which they are attached.

import { useState } from "preact/hooks";
import { requestId } from "../api.js";
import { track } from "../server/activity.js";
import { ServerLink } from "../server/model.js";
import { api, Button, component, confirmLoss, Copy, describePrice, GIB, html, Menu } from "../ui/kit.js";
import { notify, number, NumberField, openForm, ownPrefix, PageHeader, Select } from "../ui/kit.js";
import { Status, Table, word } from "../ui/kit.js";
import { ServerField } from "./fields.js";
import { displayName, DisplayNameField, listResources, locationsOf, metadataItems, NameCell } from "./resources.js";
import { useNamed, useResources } from "./resources.js";

const REFRESH_MS = 5000;
const USUAL_GIB = 10;
/** The API's limit. */
const GIB_MAX = 4096;

export function Volumes() {
  const [from, server] = [useResources("volumes", REFRESH_MS), useNamed("domains")];
  const locations = locationsOf(from.data ?? {});
  /** @param {Api.Resource} resource */
  const ServerCell = ({ volume }) =>
    volume?.domain && html`${ServerLink(server(volume.domain))}<small>${Copy(volume.linuxDevice)}</small>`;
  return html`${PageHeader({
    title: "Volumes",
    subtitle:
      "A volume is an extra disk that can move between the servers of one location. Format it before its first use.",
    actions: Button({ label: "Create volume", icon: "plus", tone: "primary", run: create }),
  })}
  ${Table({
    label: "Volumes",
    from,
    rows: (data) => data.resources,
    columns: [
      { title: "Name", cell: NameCell },
      { title: "Status", cell: ({ volume }) => Status(volume?.operation ? "in progress" : word(volume?.state)) },
      { title: "Size", numeric: true, cell: (resource) => `${gibOf(resource)} GiB` },
      locations.length > 0 && {
        title: "Location",
        cell: ({ location }) => locations.find(({ value }) => value === location)?.label,
      },
      { title: "Server", cell: ServerCell },
      { title: "Actions", actions: true, cell: (resource) => Actions(resource, from.data?.priceList) },
    ],
    empty: { icon: "archive", title: "No volumes yet", text: "Create one for data that must outlive a server." },
  })}`;
}

/** @param {Api.Resource} resource */
const gibOf = ({ volume }) => number(volume?.sizeBytes) / GIB;

/**
 * @param {number} value
 * @param {number} min
 * @param {Api.PriceList} [prices]
 */
function SizeField(value, min, { volume, currency } = {}) {
  const price = volume ? `Each GiB costs ${describePrice(volume, currency)}, also while detached. ` : "";
  return NumberField({
    label: "Size in GiB",
    name: "size",
    value,
    min,
    max: GIB_MAX,
    hint: `${price}A volume cannot shrink.`,
  });
}

/** @param {import("../ui/kit.js").FormValues} form */
const readSize = (form) => String(form.number("size") * GIB);

const PlaceFields = component((/** @type {{ servers: Api.ListResourcesResponse }} */ { servers }) => {
  const [server, onChange] = useState("");
  const options = servers.resources?.map((each) => ({ value: each.name, label: displayName(each) })) ?? [];
  const locations = locationsOf(servers);
  return html`<div class="fields">
    ${Select({ label: "Server", name: "server", options: [{ value: "", label: "Attach later" }, ...options], onChange })}
    ${!server && locations.length > 0 && Select({ label: "Location", name: "location", options: locations })}
  </div>`;
});

async function create() {
  const servers = await listResources("domains");
  // The id is permanent, so it is independent of the display name.
  const name = `volumes/${ownPrefix()}${requestId().slice(0, 8)}`;
  openForm({
    title: "Create a volume",
    confirm: "Create volume",
    body: [DisplayNameField(), SizeField(USUAL_GIB, 1, servers.priceList), PlaceFields({ servers })],
    async run(form) {
      const [domain, metadata] = [form.text("server"), { displayName: form.text("displayName") }];
      const volume = { name, sizeBytes: readSize(form) };
      const request = { volume, domain, metadata, location: form.text("location"), attach: Boolean(domain) };
      const done = domain ? `${metadata.displayName} is attached.` : "The volume was created.";
      track(await api("CreateVolume", request), done);
    },
  });
}

/**
 * @param {Api.Resource} resource
 * @param {string} domain
 */
async function attachTo(resource, domain) {
  const { operation } = await api("AttachVolume", { name: resource.name, domain });
  track(operation, `${displayName(resource)} is attached.`);
}

/** @param {Api.Resource} resource */
async function attach(resource) {
  const { resources = [] } = await listResources("domains");
  const text = "Only servers in the volume's location are offered. Its data may have to be copied first.";
  openForm({
    title: `Attach ${displayName(resource)}`,
    confirm: "Attach",
    body: [ServerField(resources.filter(({ location }) => location === resource.location)), html`<p>${text}</p>`],
    run: (form) => attachTo(resource, form.text("server")),
  });
}

/**
 * @param {Api.Resource} resource
 * @param {Api.PriceList} [prices]
 */
function Actions(resource, prices) {
  const { name, volume: { domain, state, operation } = {} } = resource;
  const [title, larger] = [displayName(resource), gibOf(resource) + 1];
  const disabled = state !== "VOLUME_STATE_READY" || Boolean(operation);
  const grow = () =>
    openForm({
      title: `Grow ${title}`,
      confirm: "Grow volume",
      body: [SizeField(larger, larger, prices), html`<p>Afterwards, grow its file system in the server.</p>`],
      run: async (form) => track(await api("ResizeVolume", { name, sizeBytes: readSize(form) }), `${title} has grown.`),
    });
  const detach = () =>
    confirmLoss({
      title: `Detach ${title}`,
      confirm: "Detach",
      loses: "Unmount the volume in the server first. Data that has not been written to it yet will be lost.",
      run: async () => track((await api("DetachVolume", { name })).operation, `${title} is detached.`),
    });
  const remove = () =>
    confirmLoss({
      title: `Delete ${title}`,
      confirm: "Delete volume",
      loses: "All data on the volume will be lost.",
      typed: title,
      run: () => api("DeleteVolume", { name }).then(() => notify(`${title} was deleted.`)),
    });
  return Menu({
    name: `Actions for ${title}`,
    items: [
      domain ? { label: "Detach", run: detach } : { label: "Attach", disabled, run: () => attach(resource) },
      { label: "Grow", disabled: disabled || larger > GIB_MAX, run: grow },
      ...metadataItems(resource),
      { label: "Delete", danger: true, disabled: Boolean(domain), run: remove },
    ],
  });
}
