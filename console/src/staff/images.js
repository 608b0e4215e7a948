// @ts-check
// The cluster's images, and the catalogue.

import { Ago, api, Button, component, confirmLoss, Details, html, may, Menu, notify, openForm } from "../ui/kit.js";
import {
  PageHeader,
  plural,
  saveEdits,
  Select,
  short,
  size,
  Status,
  Table,
  Tabs,
  TextField,
  useApi,
  usePaged,
} from "../ui/kit.js";
import { AddImage, DetailFields, pullImage, readDetails, TitleField, VISIBILITIES } from "./image-import.js";
import { Limit, readChoice, readLimit, Row } from "./parts/forms.js";
import { Link, SLOW_MS } from "./parts/pickers.js";
import { PERIODS, Quantity, readPeriod } from "./parts/quantity.js";

const TABS = [
  { id: "all", title: "In the cluster" },
  { id: "catalogue", title: "Catalogue" },
];

/** @param {import("../ui/kit.js").PageProps} props */
export function ImagesPage({ id }) {
  const current = id === "catalogue" && may("ListCatalog") ? id : "all";
  const settings = current === "catalogue" && may("UpdateCatalogSettings");
  return html`${PageHeader({
    title: "Images",
    subtitle: "The operating systems and ISOs that domains are installed from.",
    actions: [settings && Button({ label: "Catalogue settings", run: editCatalogue }), AddImage()],
  })}
  ${may("ListCatalog") && Tabs({ label: "Images", base: "#/images", current, tabs: TABS })}
  ${current === "catalogue" ? Catalogue({}) : Images({})}`;
}

/**
 * @param {string | undefined} title
 * @param {string | undefined} name
 */
const Title = (title, name) =>
  html`<span class="strong">${title ?? short(name)}</span
    >${title && html`<small class="below">${short(name)}</small>`}`;

/** @param {Api.Image} image */
function State({ creating, retired, hidden, visibility }) {
  if (creating) return Status("creating");
  if (retired) return Status("retired", "warn");
  if (hidden) return Status("hidden");
  return visibility === "IMAGE_VISIBILITY_PRIVATE" ? Status("private") : Status("offered", "good");
}

const Images = component(() => {
  const images = usePaged("ListImages", {}, 100, SLOW_MS);
  return Table({
    label: "Images",
    from: images,
    pager: images.pager,
    rows: (data) => data.images,
    columns: [
      { title: "Image", cell: ({ name, details }) => Title(details?.title, name) },
      { title: "State", cell: State },
      { title: "Type", cell: ({ kind }) => (kind === "IMAGE_KIND_ISO" ? "ISO" : "Disk") },
      { title: "Owner", cell: ({ owner }) => Link(owner) || "Provider" },
      { title: "Size", numeric: true, cell: ({ sizeBytes }) => size(sizeBytes) },
      { title: "Added", cell: ({ createTime }) => html`<${Ago} at=${createTime} />` },
      may("UpdateImage") && { title: "Actions", actions: true, cell: Actions },
    ],
    empty: {
      icon: "disc",
      title: "No images yet",
      text: "Pull one from the catalogue, import a URL or upload a file.",
    },
  });
});

/** @param {Api.Image} image */
function Actions(image) {
  const { name, hidden, retired } = image;
  const id = short(name);
  /**
   * @param {"hidden" | "retired"} field
   * @param {string} outcome
   */
  const toggle = (field, outcome) => () =>
    api("UpdateImage", { image: { name, [field]: !image[field] }, updateMask: field }).then(() =>
      notify(`${id} ${outcome}.`),
    );
  const retire = () =>
    confirmLoss({
      title: `Retire ${id}`,
      loses:
        "Orders and reinstalls that name this image will fail. Existing domains are not affected, and you can reinstate it.",
      confirm: "Retire image",
      run: toggle("retired", "was retired"),
    });
  const remove = () =>
    confirmLoss({
      title: `Delete ${id}`,
      loses:
        "The image is deleted from all nodes. Domains that were installed from it keep running, but cannot be reinstalled from it.",
      confirm: "Delete image",
      run: () => api("DeleteImage", { name }).then(() => notify(`${id} was deleted.`)),
    });
  return Menu({
    name: `Actions for ${id}`,
    items: [
      { label: "Edit details", run: () => edit(image) },
      hidden
        ? { label: "Show in lists", run: toggle("hidden", "is no longer hidden") }
        : { label: "Hide from lists", run: toggle("hidden", "is hidden, but can still be installed by name") },
      retired ? { label: "Reinstate", run: toggle("retired", "was reinstated") } : { label: "Retire", run: retire },
      { label: "Delete", danger: true, run: remove },
    ],
  });
}

/** @param {Api.Image} opened */
function edit(opened) {
  const { name, details, visibility, stableName, nodes } = opened;
  openForm({
    title: `Details of ${short(name)}`,
    confirm: "Save image",
    body: [
      TitleField(details?.title),
      DetailFields(details),
      Select({ label: "Visible to", name: "visibility", value: visibility, options: VISIBILITIES }),
      Details({ "Stable name": short(stableName), Copies: plural(nodes?.length, "node") }),
    ],
    async run(form) {
      await saveEdits(form, {
        opened,
        read: (form) => ({ visibility: readChoice(form, "visibility", VISIBILITIES), details: readDetails(form) }),
        load: () => api("GetImage", { name }),
        store: ({ changed, updateMask, etag }) => api("UpdateImage", { image: { name, ...changed }, updateMask, etag }),
      });
      notify(`${short(name)} was saved.`);
    },
  });
}

/** @param {Api.CatalogEntry} entry */
function Pulled({ image, error }) {
  if (error) return html`${Status("failed")}<small class="below">${error}</small>`;
  return image ? Status("in the cluster", "good") : Status("not pulled");
}

/** @param {Api.CatalogEntry} entry */
function Pull({ name, image }) {
  const label = image ? "Update" : "Pull";
  return Button({ label, name: `${label} ${short(name)}`, run: () => pullImage(name) });
}

const Catalogue = component(() =>
  Table({
    label: "Catalogue",
    from: useApi("ListCatalog", {}, SLOW_MS),
    rows: (data) => data.entries,
    columns: [
      { title: "System", cell: ({ name, source }) => Title(source?.details?.title, name) },
      { title: "State", cell: Pulled },
      { title: "Versions", numeric: true, cell: ({ versionCount }) => versionCount },
      { title: "Checked", cell: ({ checkTime }) => checkTime && html`<${Ago} at=${checkTime} />` },
      may("PullImage") && { title: "Actions", actions: true, cell: Pull },
    ],
    empty: { icon: "disc", title: "The catalogue is empty" },
  }),
);

async function editCatalogue() {
  const load = async () => (await api("ListCatalog", {})).settings ?? {};
  const opened = await load();
  const { mirror, refreshInterval, keepVersions } = opened;
  const period = { value: refreshInterval, units: PERIODS, unit: "days", placeholder: "Never" };
  openForm({
    title: "Catalogue settings",
    confirm: "Save settings",
    body: [
      Row(
        Quantity({ label: "Update images every", name: "refresh", ...period }),
        Limit({ label: "Older versions to keep", name: "keep", value: keepVersions, max: 100, placeholder: "2" }),
      ),
      TextField({
        label: "Mirror",
        name: "mirror",
        type: "url",
        value: mirror,
        optional: true,
        hint: "Files are read from MIRROR/HOST/PATH.",
      }),
    ],
    async run(form) {
      await saveEdits(form, {
        opened,
        read: (form) => ({
          mirror: form.text("mirror"),
          refreshInterval: readPeriod(form, "refresh"),
          keepVersions: readLimit(form, "keep"),
        }),
        load,
        store: ({ changed, updateMask }) => api("UpdateCatalogSettings", { settings: changed, updateMask }),
      });
      notify("The settings were saved.");
    },
  });
}
