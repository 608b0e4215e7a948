// @ts-check
// Renaming, resizing and deleting a server, for a customer who can order.

import { useEffect, useState } from "preact/hooks";
import { PlanChoice, plansIn } from "../account/plans.js";
import { listResources, metadataItems } from "../account/resources.js";
import { api, canOrder, Checkbox, Choices, confirmLoss, html, Menu, navigate, number, openForm } from "../ui/kit.js";
import { Banner, component, messageOf, plural } from "../ui/kit.js";
import { track } from "./activity.js";
import { deletionEffects } from "./deletion.js";
import { bitRate, dataDisks, isOutOfService, serverName } from "./model.js";
import { backupWarning, PlanChanges } from "./plan-changes.js";

/** @param {Api.Domain} domain */
export function Manage(domain) {
  if (!canOrder()) return null;
  const { orderedByTenant, isolation, terminateTime, suspension, otherSuspensions = [] } = domain.contract ?? {};
  // A server that the provider has sold or blocked stays under its control. Used-up traffic does not count as a block.
  const isBlocked =
    isolation || terminateTime || [suspension, ...otherSuspensions].some((one) => one && !one.forTraffic);
  const isOwnOrder = orderedByTenant && !isBlocked;
  return Menu({
    label: "Manage",
    items: [
      ...(isOutOfService(domain) ? [] : metadataItems(domain)),
      isOwnOrder && { label: "Resize", run: () => resize(domain) },
      isOwnOrder && { label: "Delete", danger: true, run: () => remove(domain) },
    ],
  });
}

/** @param {Api.Domain} domain */
async function resize(domain) {
  const { name, contract, spec } = domain;
  const list = await listResources("plans");
  const plans = plansIn(list, spec?.location);
  const diskBytes = number(dataDisks(domain)[0]?.sizeBytes) - number(contract?.addOns?.diskBytes);
  /** @param {Api.Plan} plan */
  function obstacleOf(plan) {
    if (plan.name === contract?.plan && plan.version === contract?.planVersion) return "Current plan";
    const ports = domain.nat && number(domain.nat.lastPort) - number(domain.nat.firstPort) + 1;
    if (plan.natPorts !== ports) return "It has another kind of IPv4 address";
    return number(plan.diskBytes) < diskBytes && "Its disk is too small";
  }
  if (plans.every(obstacleOf)) throw new Error("No other plan in this location suits this server's disk and address.");
  /** @type {PickerProps["choices"]} */
  const choices = (chosen, choose) =>
    plans.map((plan) => {
      const radio = { checked: plan.name === chosen, onChange: () => choose(plan.name ?? "") };
      return PlanChoice(plan, { currency: list.priceList?.currency, obstacle: obstacleOf(plan), ...radio });
    });
  /** @param {string} plan */
  const requestFor = (plan) => ({ name, plan, expectedPrice: plans.find((one) => one.name === plan)?.price ?? {} });
  const title = `Resize ${serverName(domain)}`;
  /** @param {import("../ui/kit.js").FormValues} form */
  async function run(form) {
    const request = { ...requestFor(form.text("plan")), start: form.checked("start") };
    const preview = await api("ChangePlan", { ...request, validateOnly: true });
    async function change() {
      const confirmed = { ...request, expectedBackupPrice: preview.backupPrice };
      const { operation, changedAtRestart } = await api("ChangePlan", confirmed);
      track(
        operation,
        `${serverName(domain)} was resized.${changedAtRestart ? " Reboot it to complete the change." : ""}`,
      );
    }
    const loses = lossesOf(preview);
    const body = PlanChanges(preview);
    return loses ? confirmLoss({ title, confirm: "Resize anyway", loses, body, run: change }) : change();
  }
  const text = "Disks cannot shrink, so you cannot return to a plan with a smaller one.";
  const isStopped = domain.state === "DOMAIN_STATE_STOPPED";
  const start = isStopped && Checkbox({ label: "Start the server afterwards", name: "start" });
  const body = [PlanPicker({ choices, requestFor }), html`<p>${text}</p>`, start];
  openForm({ title, confirm: "Resize", wide: true, body, run });
}

/**
 * @typedef {object} PickerProps
 * @property {(chosen: string, choose: (plan: string) => void) => ReturnType<typeof PlanChoice>[]} choices
 * @property {(plan: string) => Api.ChangePlanRequest} requestFor
 */

/** The plans, and the changes that the chosen one would make. */
const PlanPicker = component((/** @type {PickerProps} */ { choices, requestFor }) => {
  const [plan, setPlan] = useState("");
  const [preview, setPreview] = useState(/** @type {import("../ui/kit.js").View} */ (null));
  useEffect(() => {
    if (!plan) return;
    let isCurrent = true;
    api("ChangePlan", { ...requestFor(plan), validateOnly: true })
      .then(PlanChanges, (error) => Banner({ tone: "warn", children: messageOf(error) }))
      .then((view) => isCurrent && setPreview(view));
    return () => void (isCurrent = false);
  }, [plan]);
  return html`${Choices("Plan", choices(plan, setPlan))}
    <div class="stack outcome" role="status">${preview}</div>`;
});

/** @param {Api.ChangePlanResponse} preview */
function lossesOf(preview) {
  const { suspendsForTraffic, reducedBitsPerSecond, releasedAddresses, expiringBackups } = preview;
  const slowed = reducedBitsPerSecond && `slowed to ${bitRate(number(reducedBitsPerSecond))}`;
  const effect = suspendsForTraffic ? "suspended" : slowed;
  const losses = [
    effect && `The server will be ${effect}, because it has used too much traffic for this plan.`,
    releasedAddresses && `The server will lose ${releasedAddresses.join(", ")}.`,
    backupWarning(preview),
    expiringBackups && `${plural(expiringBackups, "backup")} will be deleted after 7 days.`,
  ];
  return losses.filter(Boolean).join(" ");
}

/** @param {Api.Domain} domain */
async function remove(domain) {
  const title = serverName(domain);
  confirmLoss({
    title: `Delete ${title}`,
    confirm: "Delete server",
    ...(await deletionEffects(domain)),
    typed: title,
    async run() {
      track(await api("DeleteDomain", { name: domain.name, force: true }), `${title} was deleted.`);
      navigate("servers");
    },
  });
}
