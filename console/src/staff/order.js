// @ts-check
// The page that sells a VPS to a tenant.

import { useState } from "preact/hooks";
import { api, Banner, Card, Checkbox, component, Details, Empty, follow, Form, FormValues } from "../ui/kit.js";
import { html, ID_RULES, Loaded, LoadError, navigate, number, PageHeader, Select, short, size } from "../ui/kit.js";
import { TextArea, TextField, useApi } from "../ui/kit.js";
import { AddOnFields, readAddOns } from "./parts/add-ons.js";
import { useSettled } from "./parts/filters.js";
import { CreateLink, More, NEW, readKeys, Row } from "./parts/forms.js";
import { ImageSelect, nameOf, NetworkSelect, optionOf, SLOW_MS, TenantField, titleOf } from "./parts/pickers.js";
import { isOffered, useLocations, usePlans } from "./parts/pickers.js";
import { amount, BANDWIDTH, count, TRAFFIC } from "./parts/quantity.js";
import { limitOf } from "./stock.js";

/** @typedef {{ plan: Api.Plan, location?: Api.Location, addOns?: Api.AddOns }} Choice */

const BACK = { href: "#/servers", label: "Domains" };

/** @param {import("../ui/kit.js").PageProps} props */
export function OrderPage({ query }) {
  const [plans, locations] = [usePlans(), useLocations()];
  const both = {
    data: plans.data && locations.data && { plans: plans.data, locations: locations.data },
    error: plans.error ?? locations.error,
  };
  const noPlans = Empty({ icon: "tag", title: "No plans yet", action: CreateLink("Create plan", `plans/${NEW}`) });
  return html`${PageHeader({ title: "Order a VPS", back: BACK })}
  ${Loaded({ from: both, children: (data) => (data.plans.length ? OrderForm({ ...data, query }) : noPlans) })}`;
}

/** @param {FormValues} form */
async function order(form) {
  const operation = await api("OrderDomain", {
    tenant: nameOf("tenants", form.text("tenant")),
    plan: form.text("plan"),
    location: form.text("location"),
    image: form.text("image"),
    network: form.text("network"),
    addOns: readAddOns(form),
    name: nameOf("domains", form.text("domain")),
    externalId: form.text("externalId"),
    cloudInit: {
      hostName: form.text("hostName"),
      sshAuthorizedKeys: [...form.all("storedKey"), ...readKeys(form, "keys")],
      userData: form.text("userData") && form.exact("userData").replaceAll("\r\n", "\n"),
    },
  });
  navigate(`servers/${short(operation.target)}`);
  follow(operation, `${short(operation.target)} is running.`);
}

/** @typedef {{ plans: Api.Plan[], locations: Api.Location[], query: URLSearchParams }} OrderProps */

const OrderForm = component((/** @type {OrderProps} */ { plans, locations, query }) => {
  const [form, setForm] = useState(/** @type {FormValues | undefined} */ (undefined));
  const planName = form?.text("plan") ?? nameOf("plans", query.get("plan"));
  const plan = plans.find(({ name }) => name === planName) ?? plans[0];
  const soldIn = plan.locations?.flatMap((name) => locations.filter((each) => each.name === name)) ?? locations;
  const [locationName, setLocation] = useState(nameOf("locations", query.get("location")));
  const location = soldIn.find(({ name }) => name === locationName) ?? soldIn.at(0);
  const settled = useSettled(form);
  const addOns = settled && readAddOns(settled);
  const stock = useApi("ListStock", { plan: plan.name, addOns, network: settled?.text("network") }, SLOW_MS);
  /** @param {Api.Location} [where] */
  const stockIn = (where) => stock.data?.stock?.find((each) => each.location === where?.name);
  const places = soldIn.map((each) => {
    const known = stockIn(each);
    const left = known?.available ? `${count(known.available)} available` : "sold out";
    return { value: each.name, label: known ? `${titleOf(each)} (${left})` : titleOf(each) };
  });
  const tenant = query.get("tenant") ?? "";
  const usualNetwork = location?.network ?? plan.network;
  const children = html`<div class="with-aside">
    <div class="stack">
      ${Card({
        title: "Product",
        children: [
          TenantField({ label: "Tenant", name: "tenant", value: tenant }),
          Row(
            Select({ label: "Plan", name: "plan", value: plan.name, options: plans.map(optionOf) }),
            location &&
              Select({
                label: "Location",
                name: "location",
                value: location.name,
                options: places,
                onChange: setLocation,
              }),
          ),
          Row(
            ImageSelect({ label: "Image", name: "image", only: isOffered }),
            NetworkSelect({
              label: "Network",
              name: "network",
              empty: usualNetwork ? `Default (${short(usualNetwork)})` : "Choose a network",
            }),
          ),
        ],
      })}
      ${Card({ title: "Add-ons", children: AddOnFields() })} ${Access(settled?.text("tenant") ?? tenant)}
    </div>
    ${Card({
      title: "Summary",
      children: [
        Summary({ plan, location, addOns }),
        html`<div role="status">
          ${stock.error ? LoadError(stock.error) : Availability(stockIn(location), !!(usualNetwork || settled?.text("network")))}
        </div>`,
      ],
    })}
  </div>`;
  /** @param {{ target: HTMLInputElement }} event */
  const onInput = ({ target }) => target.form && setForm(new FormValues(target.form));
  return html`<div onInput=${onInput}>${Form({ confirm: "Order VPS", run: order, children })}</div>`;
});

/** @param {string} tenant */
const Access = (tenant) =>
  Card({
    title: "Access",
    children: [
      TextField({ label: "Host name", name: "hostName", optional: true, placeholder: "web1.example.com" }),
      StoredKeys({ tenant }),
      TextArea({
        label: "SSH keys",
        name: "keys",
        optional: true,
        rows: 3,
        placeholder: "ssh-ed25519 AAAA…",
        hint: "One per line. Without a key, set a password on the domain's page afterwards.",
      }),
      More(
        "IDs and user data",
        Row(
          TextField({ label: "Domain ID", name: "domain", optional: true, placeholder: "Generated", ...ID_RULES }),
          TextField({ label: "Billing ID", name: "externalId", optional: true }),
        ),
        TextArea({ label: "User data", name: "userData", optional: true, placeholder: "#cloud-config" }),
      ),
    ],
  });

const StoredKeys = component((/** @type {{ tenant: string }} */ { tenant }) => {
  const { data } = useApi("ListSshKeys", tenant ? { tenant: `tenants/${tenant}` } : null, SLOW_MS);
  const choice = (/** @type {Api.SshKey} */ { displayName, fingerprint = "", publicKey }) =>
    Checkbox({ label: displayName || fingerprint, name: "storedKey", value: publicKey, checked: true });
  return (
    data?.sshKeys &&
    html`<fieldset class="stack tight" key=${tenant}>
      <legend>The tenant's stored keys</legend>
      <div class="options">${data.sshKeys.map(choice)}</div>
    </fieldset>`
  );
});

/** @param {Choice} choice */
const Summary = ({ plan, location, addOns = {} }) =>
  Details({
    Plan: titleOf(plan),
    Location: location && titleOf(location),
    vCPUs: plan.vcpus,
    Memory: size(number(plan.memoryBytes) + number(addOns.memoryBytes)),
    Disk: size(number(plan.diskBytes) + number(addOns.diskBytes)),
    "Extra IPv4": addOns.ipv4Addresses,
    Traffic: amount(plan.trafficBytes, TRAFFIC) || "Unlimited",
    Bandwidth: amount(plan.bitsPerSecond, BANDWIDTH) || "Unlimited",
  });

/**
 * @param {Api.Stock | undefined} stock
 * @param {boolean} hasNetwork
 */
function Availability(stock, hasNetwork) {
  if (!hasNetwork) return Banner({ tone: "warn", children: "Choose a network: the plan and location have none." });
  if (!stock) return null;
  if (stock.available) return Banner({ tone: "good", children: `${count(stock.available)} in stock` });
  return Banner({ tone: "bad", title: "Sold out", children: `Limited by: ${limitOf(stock)}.` });
}
