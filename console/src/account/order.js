// @ts-check
// The page on which a customer creates a server.

import { useState } from "preact/hooks";
import { requestId } from "../api.js";
import { track } from "../server/activity.js";
import { diskNeeded, titleOf, useImages } from "../server/model.js";
import { api, Card, Choice, Choices, component, describePrice, Empty, Form, html, Loaded, money } from "../ui/kit.js";
import { navigate, number, PageHeader, reasonOf, short, size, SupportLink, TextField, useApi } from "../ui/kit.js";
import { Banner, Select, TextArea } from "../ui/kit.js";
import { ownTenant, SpendingLimit } from "./costs.js";
import { hostNameOf } from "./host-name.js";
import { isInStock, PlanChoice, planName, plansIn } from "./plans.js";
import { displayName, locationsOf, ResourceChoices, SLOW_MS, useResources } from "./resources.js";
import { KeyFields, readKeyFields } from "./ssh-keys.js";

/** @typedef {import("../ui/kit.js").FormValues} FormValues */
/**
 * @typedef {object} Offer
 * @property {Api.ListResourcesResponse} plans
 * @property {Api.Image[]} images
 * @property {Api.SshKey[]} [keys]
 * @property {Api.Resource[]} [networks]
 * @property {Api.Resource[]} [firewalls]
 * @property {Api.Resource[]} [addresses]
 * @property {Api.Resource[]} [volumes]
 */

/** The longest label of a host name. */
const NAME_MAX = 63;
const NO_ADDRESS = "none";
const SOLD_OUT = "This plan is sold out here at the moment. Choose another plan or location, or try again later.";

export function OrderPage() {
  const [plans, images, keys] = [useResources("plans"), useImages({}, "disk"), useApi("ListSshKeys", {}, SLOW_MS)];
  const [networks, firewalls] = [useResources("networks"), useResources("sharedFirewalls")];
  const [addresses, volumes] = [useResources("floatingAddresses"), useResources("volumes")];
  const all = [plans, images, keys, networks, firewalls, addresses, volumes];
  const offer = {
    plans: plans.data ?? {},
    images: images.data ?? [],
    keys: keys.data?.sshKeys,
    networks: networks.data?.resources,
    firewalls: firewalls.data?.resources,
    addresses: addresses.data?.resources,
    volumes: volumes.data?.resources,
  };
  const from = { data: all.every(({ data }) => data) ? offer : null, error: all.find(({ error }) => error)?.error };
  const text = `No ${offer.images.length ? "plan" : "operating system"} is on offer at the moment.`;
  const nothing = Card({ children: Empty({ icon: "server", title: "Nothing to order", text, action: SupportLink() }) });
  return html`${PageHeader({ title: "Create a server", back: { href: "#/servers", label: "All servers" } })}
  ${Loaded({ from, children: () => (offer.plans.resources && offer.images.length ? OrderForm(offer) : nothing) })}`;
}

/**
 * Identifies an image even if a newer version replaces it while the form is open.
 * @param {Api.Image} image
 */
const imageKey = ({ stableName, name }) => stableName ?? name;

const OrderForm = component((/** @type {Offer} */ offer) => {
  const [chosen, setChosen] = useState(/** @type {{ location?: string, image?: string, plan?: string }} */ ({}));
  const [requestIds] = useState(() => /** @type {Map<string, string>} */ (new Map()));
  const locations = locationsOf(offer.plans).filter(({ value }) => plansIn(offer.plans, value).length);
  const location = (locations.find(({ value }) => value === chosen.location) ?? locations.at(0))?.value;
  const image = offer.images.find((image) => imageKey(image) === chosen.image) ?? offer.images[0];
  const plans = plansIn(offer.plans, location);
  const inStock = plans.filter((each) => isInStock(offer.plans, each, location));
  const fitting = inStock.filter(({ diskBytes }) => number(diskBytes) >= diskNeeded(image));
  const plan = fitting.find(({ name }) => name === chosen.plan) ?? fitting.at(0);
  const current = { location, image: imageKey(image), plan: plan?.name };
  /**
   * @param {keyof typeof current} name
   * @param {string | undefined} value
   */
  const radio = (name, value) => ({
    name,
    value,
    checked: value === current[name],
    onChange: () => setChosen({ ...chosen, [name]: value }),
  });

  /** @param {FormValues} form */
  function run(form) {
    if (!plan) throw new Error("No plan has a disk that is large enough. Choose another operating system.");
    // Without a known user, there would be no `ssh` command to show.
    const rootLogin = !image.details?.defaultUser;
    const expectedPrice = plan.price ?? {};
    const request = { ...readOrder(form), location, plan: plan.name, image: image.name, rootLogin, expectedPrice };
    // The same order keeps its id, so that neither a second click nor a lost response creates another server.
    const key = JSON.stringify(request);
    if (!requestIds.has(key)) requestIds.set(key, requestId());
    return order({ ...request, requestId: requestIds.get(key) });
  }
  const prices = offer.plans.priceList ?? {};
  const tooSmall = `The system needs a disk of ${size(diskNeeded(image))}`;
  const hint = "The host name is derived from it.";
  const server = [
    TextField({ label: "Name", name: "displayName", placeholder: "web1", maxLength: NAME_MAX, hint }),
    location &&
      Choices(
        "Location",
        locations.map(({ label, value }) => Choice({ label, ...radio("location", value) })),
      ),
    Choices(
      "Operating system",
      offer.images.map((each) =>
        Choice({ label: titleOf(each), notes: [each.owner && "Own image"], ...radio("image", imageKey(each)) }),
      ),
    ),
    Choices(
      "Plan",
      plans.map((each) =>
        PlanChoice(each, {
          currency: prices.currency,
          obstacle: inStock.includes(each) ? !fitting.includes(each) && tooSmall : "Sold out",
          ...radio("plan", each.name),
        }),
      ),
    ),
  ];
  /** @param {Api.Resource[] | undefined} resources */
  const unusedHere = (resources) =>
    resources?.filter((one) => !one.references && (!one.location || one.location === location));
  const { withoutIpv4In, withoutIpv6In } = offer.plans.resources?.find(({ name }) => name === plan?.name) ?? {};
  const lacks = { 4: withoutIpv4In?.includes(location ?? ""), 6: withoutIpv6In?.includes(location ?? "") };
  // A plan with a shared IPv4 address cannot have one of its own.
  const addresses = unusedHere(offer.addresses)?.filter((one) => !plan?.natPorts || one.floatingAddress?.ipv6);
  const children = [
    Card({ children: server }),
    Access(offer),
    Networking({ offer, usable: addresses, lacks }),
    Setup({ offer, usable: unusedHere(offer.volumes) }),
    plan && Price({ plan, prices }),
  ];
  return Form({ confirm: "Create server", run, children });
});

/** @param {Offer} offer */
const Access = ({ keys }) =>
  Card({
    title: "Access",
    children: [
      KeyFields(keys, () => true, "One public key per line."),
      TextField({
        label: "Root password",
        name: "password",
        type: "password",
        autocomplete: "new-password",
        optional: true,
        hint: "You need one to sign in on the console.",
      }),
    ],
  });

/**
 * Names the chosen resources that are no longer among the usable ones.
 * @param {string[]} chosen
 * @param {Api.Resource[]} [all]
 * @param {Api.Resource[]} [usable]
 */
function Dropped(chosen, all = [], usable = []) {
  const names = all.filter((one) => chosen.includes(one.name ?? "") && !usable.includes(one)).map(displayName);
  if (!names.length) return null;
  const children = "The location or plan that you chose does not allow that, or another server now uses it.";
  const title = `The server will not get ${names.join(", ")}`;
  return html`<div role="status">${Banner({ tone: "warn", title, children })}</div>`;
}

/**
 * The first option is the default.
 * @param {"4" | "6"} version
 * @param {boolean | undefined} planLacksIt
 * @param {Api.Resource[]} [addresses]
 */
function addressOptions(version, planLacksIt, addresses = []) {
  const own = addresses.flatMap(({ floatingAddress: address, ...resource }) =>
    address?.primary && Boolean(address.ipv6) === (version === "6")
      ? { value: resource.name ?? "", label: `${address.address} (${displayName(resource)})` }
      : [],
  );
  const none = { value: NO_ADDRESS, label: "None" };
  return planLacksIt ? [none, ...own] : [{ value: "", label: "From the plan" }, ...own, none];
}

const Setup = component((/** @type {{ offer: Offer, usable?: Api.Resource[] }} */ { offer, usable }) => {
  const [chosen, setChosen] = useState(/** @type {string[]} */ ([]));
  return Card({
    title: "Setup",
    children: [
      Dropped(chosen, offer.volumes, usable),
      ResourceChoices({
        legend: "Volumes",
        name: "volumes",
        resources: usable,
        chosen,
        onChange: (name, isOn) => setChosen(isOn ? [...chosen, name] : chosen.filter((other) => other !== name)),
        hint: "They are attached with their data.",
      }),
      TextArea({
        label: "User data",
        name: "userData",
        optional: true,
        placeholder: "#cloud-config",
        hint: "A cloud-init configuration or a script, which runs at the first start.",
      }),
    ],
  });
});

/** @typedef {{ offer: Offer, usable?: Api.Resource[], lacks: Record<"4" | "6", boolean | undefined> }} NetworkingProps */

const Networking = component((/** @type {NetworkingProps} */ { offer, usable, lacks }) => {
  const { networks, firewalls } = offer;
  const [chosen, setChosen] = useState({ 4: "", 6: "" });
  const fields = /** @type {const} */ (["4", "6"]).map((version) => {
    const options = addressOptions(version, lacks[version], usable);
    return {
      label: `Public IPv${version} address`,
      name: `ipv${version}`,
      options,
      value: (options.find(({ value }) => value === chosen[version]) ?? options[0]).value,
      hint: lacks[version] && `This plan has no IPv${version} address here.`,
      onChange: (/** @type {string} */ value) => setChosen({ ...chosen, [version]: value }),
    };
  });
  // A shared firewall would not protect a server that has only private interfaces.
  const isPrivate = fields.every(({ value }) => value === NO_ADDRESS);
  const hint =
    "On the public addresses, they block all incoming connections that none of them allows, including SSH. They do not filter private networks.";
  return Card({
    title: "Networking",
    children: [
      html`<div class="fields">${fields.map(Select)}</div>`,
      Dropped(Object.values(chosen), offer.addresses, usable),
      ResourceChoices({ legend: "Private networks", name: "networks", resources: networks, hint: "Up to three." }),
      isPrivate
        ? html`<p class="muted">
            Shared firewalls do not filter private networks. To restrict this server, add rules on its Firewall tab.
          </p>`
        : ResourceChoices({ legend: "Shared firewalls", name: "firewalls", resources: firewalls, hint }),
    ],
  });
});

const Price = component((/** @type {{ plan: Api.Plan, prices: Api.PriceList }} */ { plan, prices }) => {
  const { currency, trafficPerGib } = prices;
  const from = useApi("GetStatement", { tenant: ownTenant() }, SLOW_MS);
  const notes = [
    (plan.price?.hourly || plan.price?.monthly) &&
      "Each started hour is charged until you delete the server, even while it is stopped.",
    plan.trafficBytes && trafficPerGib && `Further traffic costs ${money(trafficPerGib, currency)} per GiB.`,
  ];
  return Card({
    title: "Price",
    children: html`<div aria-live="polite">
        <p><strong>${planName(plan)}: ${describePrice(plan.price, currency)}</strong></p>
        <small>${notes.filter(Boolean).join(" ")}</small>
      </div>
      ${Loaded({ from, children: (statement) => SpendingLimit(statement, "This month's forecast without this server") })}`,
  });
});

/** @param {FormValues} form */
function readOrder(form) {
  const [name, rootPassword] = [form.text("displayName"), form.exact("password")];
  const sshAuthorizedKeys = readKeyFields(form);
  if (!sshAuthorizedKeys.length && !rootPassword) {
    throw new Error("Give an SSH key or a root password, so that you can sign in to the server.");
  }
  const addresses = [form.text("ipv4"), form.text("ipv6")];
  const [withoutIpv4, withoutIpv6] = addresses.map((address) => address === NO_ADDRESS);
  if (withoutIpv4 && withoutIpv6 && !form.all("networks").length) {
    throw new Error("A server without a public address needs a private network.");
  }
  const userData = form.text("userData") && form.exact("userData").replaceAll("\r\n", "\n");
  return {
    metadata: { displayName: name },
    cloudInit: { hostName: hostNameOf(name), sshAuthorizedKeys, userData },
    rootPassword,
    withoutIpv4,
    withoutIpv6,
    primaryAddresses: addresses.filter((address) => address && address !== NO_ADDRESS),
    volumes: form.all("volumes"),
    privateNetworks: form.all("networks"),
    sharedFirewalls: form.all("firewalls"),
  };
}

/** @param {Api.OrderDomainRequest} request */
async function order(request) {
  const operation = await api("OrderDomain", request).catch((error) => {
    throw ["NO_ROOM", "NO_POOL"].includes(reasonOf(error)) ? new Error(SOLD_OUT) : error;
  });
  track(operation, `${request.metadata?.displayName || short(operation.target)} is running.`);
  navigate(`servers/${short(operation.target)}`);
}
