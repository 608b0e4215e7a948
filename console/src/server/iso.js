// @ts-check
// Mounting an ISO in a server's CD drive, and booting from it.

import {
  api,
  Banner,
  Button,
  Card,
  hasAccount,
  html,
  may,
  openForm,
  ownId,
  size,
  SupportLink,
  Table,
} from "../ui/kit.js";
import { track } from "./activity.js";
import { changedKinds, DeviceFields } from "./devices.js";
import { can, isAtRest, serverName, titleOf, useImages } from "./model.js";
import { presentSystem, SuggestedSystem, SystemSettings } from "./system.js";

/** @param {import("./model.js").TabProps} props */
export function Iso({ domain }) {
  const from = useImages(domain, "iso");
  const { name, media = [] } = domain;
  /** @param {Api.Medium} medium */
  function mounted(medium) {
    const image = from.data?.find((image) => image.name === medium.image);
    return Banner({
      tone: "busy",
      title: `${image ? titleOf(image) : ownId(medium.image)} is mounted`,
      children: `It is in CD drive ${medium.drive}.`,
      actions: html`${BootButton(domain)}${EjectButton(domain, medium)}`,
    });
  }
  /** @param {Api.Image} image */
  const mount = (image) =>
    Button({
      label: "Mount",
      name: `Mount ${titleOf(image)}`,
      disabled: media.some((medium) => medium.image === image.name),
      run: async () => track(await api("InsertMedium", { name, image: image.name }), `${titleOf(image)} is mounted.`),
    });
  const add = hasAccount() && html`<a class="button" href="#/images">Add your own ISO</a>`;
  return html`${media.map(mounted)}${SuggestedSystem(domain)}
  ${Card({
    title: "ISO images",
    text: "Mount an ISO in the server's CD drive to install a system by hand, or to add drivers.",
    actions: add,
    children: Table({
      label: "ISO images",
      from,
      rows: (images) => images,
      columns: [
        { title: "Name", cell: (image) => html`<strong>${titleOf(image)}</strong>` },
        { title: "Size", numeric: true, cell: (image) => size(image.sizeBytes) },
        { title: "Actions", actions: true, cell: mount },
      ],
      empty: {
        icon: "disc",
        title: "No ISO images are available",
        text: "Support can add one for you.",
        action: SupportLink(),
      },
    }),
  })}
  ${SystemSettings(domain)}`;
}

/**
 * @param {Api.Domain} domain
 * @param {Api.Medium} medium
 */
export const EjectButton = (domain, { drive }) =>
  can(domain, "EjectMedium") &&
  Button({
    label: "Eject ISO",
    run: async () => track(await api("EjectMedium", { name: domain.name, drive }), "The ISO was ejected."),
  });

/** @param {Api.Domain} domain */
function BootButton(domain) {
  const { name } = domain;
  const ask = () =>
    openForm({
      title: `Boot ${serverName(domain)} from the ISO`,
      confirm: "Boot from ISO",
      body: html`<p>
          The server ${isAtRest(domain) ? "starts" : "is shut down and starts again"} from the CD drive. Follow it under
          Console → Screen. After its next reboot, it starts from its disk again.
        </p>
        ${may("SetSystem") && DeviceFields(domain)}`,
      async run(form) {
        const kinds = may("SetSystem") ? changedKinds(domain, form) : {};
        const system = { ...presentSystem(await api("GetDomain", { name })), ...kinds };
        const operation = await (kinds.diskBus || kinds.interfaceModel
          ? api("SetSystem", { name, system, bootFromCd: true })
          : api("RestartDomain", { name, bootFromCd: true }));
        track(operation, `${serverName(domain)} has started from the ISO.`);
      },
    });
  return may("RestartDomain") && Button({ label: "Boot from ISO", tone: "primary", run: ask });
}
