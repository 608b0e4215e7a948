// @ts-check
// Load balancing: the migrations that would help now, and the policy for automatic ones.

import { Moves } from "../moves.js";
import { api, Button, Card, Checkbox, Empty, html, Loaded, may, navigate, notify, openForm } from "../ui/kit.js";
import { PageForm, PageHeader, refresh, saveEdits, TextField, useApi } from "../ui/kit.js";
import { Editor, Limit, Row } from "./parts/forms.js";
import { SLOW_MS } from "./parts/pickers.js";
import { PERIODS, Quantity, readPeriod } from "./parts/quantity.js";

const MOVES_USUAL = 5;

export function BalancePage() {
  const plan = useApi("PlanBalance", { movesMax: MOVES_USUAL }, SLOW_MS);
  const policy = useApi("GetPolicy", {}, SLOW_MS);
  const actions = [
    Button({ label: "Recalculate", run: refresh }),
    may("BalanceCluster") &&
      Button({ label: "Balance now", tone: "primary", disabled: !plan.data?.moves, run: balance }),
  ];
  return html`${PageHeader({ title: "Balance", subtitle: "Migrations relieve contended nodes.", actions })}
  ${Card({ title: "Planned migrations", children: Loaded({ from: plan, children: Plan }) })}
  ${Card({ title: "Automatic balancing", children: Loaded({ from: policy, children: (held) => PageForm(held, Policy) }) })}`;
}

/** @param {Api.BalancePlan} plan */
function Plan({ moves, remarks = [] }) {
  if (!moves) return Empty({ icon: "check", title: "Nothing to migrate", text: remarks.map(sentence).join(" ") });
  return html`<${Moves} moves=${moves} />${remarks.map((remark) => html`<p>${sentence(remark)}</p>`)}`;
}

/** @param {string} remark */
const sentence = (remark) => `${remark.replace(/^no /, "No ")}.`;

function balance() {
  openForm({
    title: "Balance the cluster",
    confirm: "Start balancing",
    body: html`<p>The migrations are planned again from the current load. The domains keep running.</p>
      ${Limit({ label: "Most migrations", name: "moves", min: 1, max: 100, placeholder: `${MOVES_USUAL}` })}`,
    async run(form) {
      const { name = "operations" } = await api("BalanceCluster", { movesMax: form.number("moves") });
      navigate(name);
    },
  });
}

/**
 * @param {import("../ui/kit.js").FormValues} form
 * @returns {Api.ClusterPolicy}
 */
const readPolicy = (form) => ({
  balance: {
    enabled: form.checked("enabled"),
    movesPerHour: form.number("movesPerHour"),
    movesAtOnce: form.number("movesAtOnce"),
    gainPercent: form.number("gainPercent"),
    rest: readPeriod(form, "rest"),
    quietHours: form.text("quietHours"),
  },
  placement: form.checked("spread") ? "PLACEMENT_STRATEGY_SPREAD" : "PLACEMENT_STRATEGY_PACK",
});

/**
 * @param {Api.ClusterPolicy} opened
 * @param {(saved?: Api.ClusterPolicy) => void} reopen
 */
function Policy(opened, reopen) {
  const { balance: held = {}, placement } = opened;
  /**
   * @param {string} label
   * @param {"movesPerHour" | "movesAtOnce" | "gainPercent"} name
   * @param {number} usual
   * @param {number} max
   */
  const limit = (label, name, usual, max) => Limit({ label, name, value: held[name], max, placeholder: `${usual}` });
  const rest = { value: held.rest, units: PERIODS, unit: "hours", placeholder: "6" };
  const quiet = { value: held.quietHours, optional: true, placeholder: "22:00-06:00" };
  return Editor({
    allowed: may("SetPolicy"),
    confirm: "Save policy",
    children: [
      Checkbox({
        label: "Spread new and drained domains over the nodes, instead of packing them",
        name: "spread",
        checked: placement === "PLACEMENT_STRATEGY_SPREAD",
      }),
      Checkbox({ label: "Balance automatically", name: "enabled", checked: held.enabled }),
      Row(
        limit("Migrations per hour", "movesPerHour", 6, 1000),
        limit("Concurrent migrations", "movesAtOnce", 1, 16),
        limit("Least improvement (%)", "gainPercent", 10, 90),
      ),
      Row(
        Quantity({ label: "Cooldown per domain", name: "rest", ...rest }),
        TextField({ label: "Quiet hours in UTC", name: "quietHours", ...quiet }),
      ),
    ],
    async run(form) {
      const saved = await saveEdits(form, {
        opened,
        read: readPolicy,
        load: () => api("GetPolicy", {}),
        store: ({ whole, etag }) => api("SetPolicy", { policy: { ...whole, machineVersion: 0 }, etag }),
      });
      reopen(saved);
      notify("The policy was saved.");
    },
  });
}
