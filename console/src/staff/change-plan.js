// @ts-check
// The dialog that moves a domain to another plan, with a preview from a dry run.

import { useEffect, useRef, useState } from "preact/hooks";
import { backupWarning, fieldName, PlanChanges } from "../server/plan-changes.js";
import { api, Banner, Checkbox, component, Details, follow, FormValues, html, messageOf } from "../ui/kit.js";
import { openForm, short } from "../ui/kit.js";
import { AddOnFields, readAddOns } from "./parts/add-ons.js";
import { useSettled } from "./parts/filters.js";
import { PlanSelect } from "./parts/pickers.js";

/** @typedef {import("../ui/kit.js").View} View */

/** @typedef {Map<string, Api.ChangePlanResponse>} Previews The last preview of each request, by its JSON. */

/**
 * @param {Api.Domain} domain
 * @param {FormValues} form
 */
const requestOf = ({ name, contract }, form) => ({
  name,
  plan: form.text("plan"),
  keepDisk: form.checked("keepDisk"),
  keepPrice: form.checked("keepPrice"),
  start: form.checked("start"),
  addOns: readAddOns(form) ?? (contract?.addOns && {}),
});

/** @param {Api.Domain} domain */
export function changePlan(domain) {
  const id = short(domain.name);
  /** @type {Previews} */
  const shown = new Map();
  openForm({
    title: `Change the plan of ${id}`,
    confirm: "Change plan",
    wide: true,
    body: Fields({ domain, shown }),
    async run(form) {
      const request = requestOf(domain, form);
      const { price, backupPrice } = shown.get(JSON.stringify(request)) ?? {};
      const expected = { expectedPrice: price, expectedBackupPrice: backupPrice };
      const { operation, changedAtRestart } = await api("ChangePlan", { ...request, ...expected });
      const rest = changedAtRestart ? ` After its next restart: ${describe(changedAtRestart)}.` : "";
      follow(operation, `${id} now has the plan ${short(form.text("plan"))}.${rest}`);
    },
  });
}

/** @param {string[]} [fields] */
const describe = (fields = []) => fields.map((field) => fieldName(field)).join(", ");

/** @param {Api.ChangePlanResponse} response */
const Preview = ({ changedNow, changedAtRestart, addedAddresses, releasedAddresses, expiringBackups, ...rest }) =>
  html`${PlanChanges(rest)}
  ${Details({
    "Changes now": describe(changedNow) || "Nothing",
    "Changes at the next restart": describe(changedAtRestart) || "Nothing",
    "New addresses": addedAddresses?.length,
    "Backups deleted after 7 days": expiringBackups,
  })}
  ${releasedAddresses && Banner({ tone: "warn", children: `The domain will lose ${releasedAddresses.join(", ")}.` })}
  ${backupWarning(rest) && Banner({ tone: "warn", children: backupWarning(rest) })}
  ${rest.migratesFirst && Banner({ tone: "warn", children: "The size changes after a migration to a node where it fits." })}
  ${TrafficWarning(rest)}`;

/** @param {Api.ChangePlanResponse} response */
function TrafficWarning({ suspendsForTraffic, reducedBitsPerSecond }) {
  const slowed = reducedBitsPerSecond && `slowed to ${Number(reducedBitsPerSecond) / 1e6} Mbit/s`;
  const effect = suspendsForTraffic ? "suspended" : slowed;
  const children = `The domain will be ${effect}, because its traffic has reached a threshold of this plan.`;
  return effect && Banner({ tone: "warn", children });
}

const Fields = component((/** @type {{ domain: Api.Domain, shown: Previews }} */ { domain, shown }) => {
  const box = useRef(/** @type {HTMLElement | null} */ (null));
  const [edits, setEdits] = useState(0);
  const [preview, setPreview] = useState(/** @type {View} */ (null));
  useEffect(() => {
    const form = box.current?.closest("form");
    const request = form && requestOf(domain, new FormValues(form));
    if (!request?.plan) return;
    let isCurrent = true;
    api("ChangePlan", { ...request, validateOnly: true })
      .then((response) => {
        if (isCurrent) shown.set(JSON.stringify(request), response);
        return Preview(response);
      })
      .catch((error) => Banner({ tone: "warn", children: messageOf(error) }))
      .then((view) => isCurrent && setPreview(view));
    return () => void (isCurrent = false);
  }, [useSettled(edits)]);
  const hint = "Required if the new disk is smaller, because disks cannot shrink.";
  return html`<div class="stack" ref=${box} onInput=${() => setEdits(edits + 1)}>
    ${PlanSelect({ label: "Plan", name: "plan", value: domain.contract?.plan, hint: "Its newest version applies." })}
    ${AddOnFields(domain.contract?.addOns)} ${Checkbox({ label: "Keep the current disk size", name: "keepDisk", hint })}
    ${Checkbox({ label: "Keep the current price", name: "keepPrice" })}
    ${domain.state === "DOMAIN_STATE_STOPPED" && Checkbox({ label: "Start the domain afterwards", name: "start" })}
    <div class="stack outcome" role="status">${preview}</div>
  </div>`;
});
