// @ts-check
// "Why can't I reach my server?": the API's checks, each with the way to its fix.

import { useState } from "preact/hooks";
import {
  api,
  Banner,
  Button,
  Card,
  describeRule,
  Form,
  html,
  Icon,
  isCustomer,
  Loaded,
  may,
  notify,
  NumberField,
  openForm,
  plural,
  refresh,
  Select,
  SupportLink,
  TextField,
  useApi,
} from "../ui/kit.js";
import { EjectButton } from "./iso.js";
import { can, pageOf } from "./model.js";
import { StartButton } from "./power.js";
import { EndRescueButton } from "./rescue.js";

/** @typedef {Omit<Api.GetDiagnosisRequest, "name">} Probe */

const REFRESH_MS = 10_000;

/** @type {{ value: Api.FirewallProtocol, label: string }[]} */
const PROTOCOLS = [
  { value: "FIREWALL_PROTOCOL_TCP", label: "TCP" },
  { value: "FIREWALL_PROTOCOL_UDP", label: "UDP" },
  { value: "FIREWALL_PROTOCOL_ICMP", label: "Ping" },
];

/** @type {Partial<Record<Api.Verdict, { tone: string, icon: import("../ui/kit.js").IconName, label: string }>>} */
const VERDICTS = {
  VERDICT_OK: { tone: "good", icon: "check", label: "Passed" },
  VERDICT_WARNING: { tone: "warn", icon: "alert", label: "Warning" },
  VERDICT_ERROR: { tone: "bad", icon: "close", label: "Problem" },
};

/** @param {import("./model.js").TabProps} props */
export function Diagnosis({ domain }) {
  const [probe, setProbe] = useState(/** @type {Probe} */ ({ protocol: "FIREWALL_PROTOCOL_TCP" }));
  const from = useApi("GetDiagnosis", { name: domain.name, ...probe }, REFRESH_MS);
  /** @param {import("../ui/kit.js").FormValues} form */
  function check(form) {
    const protocol = PROTOCOLS.find(({ value }) => value === form.text("protocol"))?.value;
    const port = protocol === "FIREWALL_PROTOCOL_ICMP" ? undefined : form.number("port");
    setProbe({ protocol, port, source: form.text("source") });
    refresh();
  }
  const usualPort = domain.spec?.guestSystem === "GUEST_SYSTEM_WINDOWS" ? 3389 : 22;
  const fields = html`<div class="fields">
    ${Select({ label: "Protocol", name: "protocol", options: PROTOCOLS })}
    ${NumberField({ label: "Port", name: "port", value: usualPort, min: 1, max: 65535 })}
    ${TextField({ label: "Your IP address", name: "source", optional: true })}
  </div>`;
  /** @param {Api.Diagnosis} diagnosis */
  function results({ checks = [], port }) {
    const open = checks.filter((check) => !hasPassed(check));
    const items = open.map((check) => Check(check, Remedy(domain, check, { ...probe, port })));
    return html`<div role="status">${Summary(checks)}</div>
      ${
        open.length > 0 &&
        html`<ul class="checks">
          ${items}
        </ul>`
      }`;
  }
  const card = Card({
    title: isCustomer() ? "Why can't I reach my server?" : "Why is this server unreachable?",
    text: "Checks the server's state, addresses, firewall and traffic limits for the port that you cannot reach.",
    children: html`<div class="inline-form">${Form({ confirm: "Check again", run: check, children: fields })}</div>
      ${Loaded({ from, children: results })}`,
  });
  const passed = from.data?.checks?.filter(hasPassed).map((check) => Check(check, null)) ?? [];
  return [
    card,
    passed.length > 0 &&
      Card({
        title: "Passed checks",
        children: html`<ul class="passed">
          ${passed}
        </ul>`,
      }),
  ];
}

/** @param {Api.DiagnosisCheck} check */
const hasPassed = ({ verdict }) => verdict === "VERDICT_OK";

/** @param {Api.DiagnosisCheck[]} checks */
function Summary(checks) {
  /** @param {Api.Verdict} verdict */
  const count = (verdict) => checks.filter((check) => check.verdict === verdict).length;
  if (count("VERDICT_ERROR"))
    return Banner({ tone: "bad", title: `${plural(count("VERDICT_ERROR"), "problem")} found` });
  if (count("VERDICT_WARNING")) {
    return Banner({ tone: "warn", title: `${plural(count("VERDICT_WARNING"), "possible cause")} found` });
  }
  const unchecked = checks.length - count("VERDICT_OK");
  const children =
    "If you still cannot connect, use the console to check the service and any firewall inside the server.";
  if (unchecked) {
    const title = `No problems found, but ${plural(unchecked, "check")} could not be made`;
    return Banner({ tone: "busy", title, children });
  }
  return Banner({ tone: "good", title: "No problems found", children });
}

/**
 * @param {Api.DiagnosisCheck} check
 * @param {import("../ui/kit.js").View} remedy
 */
function Check({ verdict, message, advice }, remedy) {
  const { tone, icon, label } = (verdict && VERDICTS[verdict]) ?? { tone: "", icon: "help", label: "Not checked" };
  return html`<li>
    <span class="verdict ${tone}" role="img" aria-label=${label}>${Icon(icon)}</span>
    <div class="heading">
      ${
        advice
          ? html`<strong>${message}</strong>
              <p class="muted">${advice}</p>`
          : message
      }
    </div>
    ${remedy && html`<div class="buttons">${remedy}</div>`}
  </li>`;
}

/**
 * @param {Api.Domain} domain
 * @param {Api.DiagnosisCheck} check
 * @param {Probe} probe
 */
function Remedy(domain, { remedy, firewallRule }, probe) {
  /** @type {(tab: string, label: string) => import("../ui/kit.js").View} */
  const link = (tab, label) => html`<a class="button" href=${pageOf(domain.name, tab)}>${label}</a>`;
  switch (remedy) {
    case "REMEDY_START":
      return can(domain, "StartDomain") && StartButton(domain);
    case "REMEDY_EDIT_PORT_FORWARDS":
      return can(domain, "UpdatePortForwards") && link("networking", "Edit port forwards");
    case "REMEDY_EDIT_FIREWALL":
      return (
        can(domain, "SetFirewall") &&
        html`${FirewallFix(domain, firewallRule, probe)}${link("firewall", "Edit firewall")}`
      );
    case "REMEDY_OPEN_CONSOLE":
      return may("AttachConsole") && link("console", "Open console");
    case "REMEDY_ENTER_RESCUE":
      return may("EnterRescue") && link("rescue", "Open rescue");
    case "REMEDY_END_RESCUE":
      return EndRescueButton(domain);
    case "REMEDY_EJECT_MEDIUM":
      return domain.media?.map((medium) => EjectButton(domain, medium));
    case "REMEDY_CONTACT_PROVIDER":
      return isCustomer() && SupportLink();
  }
}

/**
 * Removes the rule that blocks the traffic or, if the default action does, adds one that allows it.
 * @param {Api.Domain} domain
 * @param {number | undefined} position The rule's number, from 1.
 * @param {Probe} probe
 */
function FirewallFix(domain, position, { protocol, port, source }) {
  const { rules = [] } = domain.spec?.firewall ?? {};
  /** @type {(label: string, question: string, rule: Api.FirewallRule, next: Api.FirewallRule[]) => import("../ui/kit.js").View} */
  const offer = (label, question, rule, next) => {
    const body = html`<p>${question}</p>
      <p class="quote">${describeRule(rule)}</p>`;
    const run = () => replaceRules(domain, next);
    return Button({ label, tone: "primary", run: () => openForm({ title: label, confirm: label, body, run }) });
  };
  if (position) {
    const rule = rules[position - 1];
    const question = `This removes rule ${position} from the firewall, and allows the traffic that only it blocks:`;
    return rule && offer("Remove rule", question, rule, rules.toSpliced(position - 1, 1));
  }
  const isPing = protocol === "FIREWALL_PROTOCOL_ICMP";
  /** @type {Api.FirewallRule} */
  const rule = {
    direction: "FIREWALL_DIRECTION_INCOMING",
    action: "FIREWALL_ACTION_ACCEPT",
    protocol,
    ports: isPing ? [] : [String(port)],
    remotes: source ? [source] : [],
  };
  return offer(isPing ? "Allow ping" : `Allow port ${port}`, "This adds a rule to the firewall:", rule, [
    ...rules,
    rule,
  ]);
}

/**
 * @param {Api.Domain} seen
 * @param {Api.FirewallRule[]} rules
 */
async function replaceRules({ name, etag, spec }, rules) {
  const { incoming, outgoing } = spec?.firewall ?? {};
  await api("SetFirewall", { name, etag, incoming, outgoing, rules });
  notify("The firewall was saved.");
}
