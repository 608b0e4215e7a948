// @ts-check
// The price list, which has the prices of everything except plans.

import { useState } from "preact/hooks";
import { AmountField, api, Card, Checkbox, component, html, Loaded, may, notify, PageHeader } from "../ui/kit.js";
import { TextField, useApi } from "../ui/kit.js";
import { Editor, Row } from "./parts/forms.js";
import { SLOW_MS } from "./parts/pickers.js";

/** @typedef {import("../ui/kit.js").FormValues} FormValues */

export const PRICE_RULES =
  "Each started hour is charged, up to the monthly price. A monthly price alone is divided by the hours of the month. " +
  "A zero in either field makes it free.";

const ITEMS = /** @type {const} */ ([
  ["volume", "Volume", "For each GiB of a volume or a disk add-on."],
  ["ipv4Address", "IPv4 address", "Floating, or a domain's after its first."],
  ["ipv6Address", "IPv6 address", "For each floating address."],
  ["snapshot", "Snapshot", "For each GiB of a tenant's snapshots and images."],
  ["backup", "Backup", "For each GiB of the disks. Scheduled backups are priced in the plan."],
  ["memory", "Memory", "For each GiB of a memory add-on."],
]);

/** @param {{ label: string, name: string, price?: Api.Price, hint?: import("../ui/kit.js").View }} props */
export const PriceFields = ({ label, name, price, hint }) =>
  Row(
    AmountField({ label: `${label} per hour`, name: `${name}Hourly`, value: price?.hourly, placeholder: "None", hint }),
    AmountField({ label: `${label} per month`, name: `${name}Monthly`, value: price?.monthly, placeholder: "None" }),
  );

/**
 * @param {FormValues} form
 * @param {string} name
 * @returns {Api.Price}
 */
export const readPrice = (form, name) => ({ hourly: form.text(`${name}Hourly`), monthly: form.text(`${name}Monthly`) });

export function PricesPage() {
  const subtitle = "New prices apply from now on, also to existing resources. Each plan has its own price.";
  return html`${PageHeader({ title: "Prices", subtitle })}
  ${Loaded({ from: useApi("GetPriceList", {}, SLOW_MS), children: (initial) => PriceListForm({ initial }) })}`;
}

const PriceListForm = component((/** @type {{ initial: Api.PriceList }} */ { initial }) => {
  // The etag must be that of the values in the form, not that of a later reload.
  const [held, setHeld] = useState(initial);
  // It is on by default in the first price list.
  const isHourly = held.hourlyTrafficAllowance ?? !held.currency;
  /** @param {FormValues} form */
  async function run(form) {
    const priceList = {
      ...held,
      currency: form.text("currency"),
      trafficPerGib: form.text("traffic"),
      volumePool: form.text("pool"),
      hourlyTrafficAllowance: form.checked("hourly") === isHourly ? undefined : !isHourly,
    };
    for (const [name] of ITEMS) priceList[name] = readPrice(form, name);
    setHeld(await api("SetPriceList", { priceList, etag: held.etag }));
    notify("The prices were saved.");
  }
  const general = Row(
    TextField({
      label: "Currency",
      name: "currency",
      value: held.currency,
      maxLength: 3,
      hint: "Such as EUR. It cannot be changed while charges are stored.",
    }),
    AmountField({
      label: "Traffic per GiB",
      name: "traffic",
      value: held.trafficPerGib,
      placeholder: "None",
      hint: "Beyond the plan's allowance.",
    }),
    TextField({
      label: "Pool for volumes",
      name: "pool",
      value: held.volumePool,
      optional: true,
      placeholder: "The node's first",
    }),
  );
  const allowance = Checkbox({
    label: "Servers earn their traffic allowance by the hour",
    name: "hourly",
    checked: isHourly,
    hint: "For servers that tenants order. Otherwise each has its plan's whole allowance, however short its life.",
  });
  const items = ITEMS.map(([name, label, hint]) => PriceFields({ label, name, hint, price: held[name] }));
  const children = [
    Card({ children: [general, allowance] }),
    Card({ title: "Resources", text: PRICE_RULES, children: items }),
  ];
  return Editor({ allowed: may("SetPriceList"), confirm: "Save prices", run, children });
});
