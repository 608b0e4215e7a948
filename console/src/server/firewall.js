// @ts-check
// The firewall that a server's owner controls.

import { AppliedFirewalls } from "../account/firewalls.js";
import {
  api,
  Banner,
  Card,
  describeRule,
  Details,
  FIREWALL_ACTIONS,
  Form,
  html,
  notify,
  readRules,
  RuleEditor,
  Select,
  Table,
} from "../ui/kit.js";
import { can, pageOf, tenantOf } from "./model.js";

const TEXT = "Filters new connections before they reach the server. Changes apply at once, also in rescue mode.";
const CLOSED_RANGES =
  "Whatever the rules allow, a public interface reaches private address ranges, such as 10.0.0.0/8, only where the provider has opened them.";

/** @param {import("./model.js").TabProps} props */
export const Firewall = ({ domain }) => [
  OwnFirewall(domain),
  domain.sharedFirewalls && AppliedFirewalls({ names: domain.sharedFirewalls, tenant: tenantOf(domain) }),
  domain.interfaceFirewalls?.some((applied) => applied.sharedFirewalls ?? applied.providerRules) &&
    domain.interfaceFirewalls.map((applied, at) => InterfaceRules(domain, applied, at)),
  domain.interfaceFirewalls?.some((applied) => applied.privateRangesClosed) &&
    html`<p class="muted">${CLOSED_RANGES}</p>`,
];

/**
 * The rules that the node gets for one interface. Only staff receive the provider's.
 * @param {Api.Domain} domain
 * @param {Api.InterfaceFirewall} applied
 * @param {number} at
 */
function InterfaceRules(domain, applied, at) {
  const { addresses, mac, nat } = domain.spec?.interfaces?.[at] ?? {};
  const title = `Rules in force on ${nat?.address ?? addresses?.[0] ?? mac}`;
  const text = applied.sharedFirewalls
    ? "The server's own rules, followed by those of its shared firewalls."
    : domain.sharedFirewalls && "Shared firewalls do not filter this private network.";
  const provider = applied.providerRules && RuleTable("Provider rule, evaluated first", applied.providerRules, title);
  return Card({ title, text, children: [provider, ReadOnly(applied, title)] });
}

/** @param {Api.Domain} domain */
function OwnFirewall(domain) {
  const { incoming, outgoing, rules } = domain.spec?.firewall ?? {};
  if (!can(domain, "SetFirewall"))
    return Card({ title: "Firewall", text: TEXT, children: ReadOnly({ incoming, outgoing, rules }) });
  /** @param {import("../ui/kit.js").FormValues} form */
  async function save(form) {
    /** @param {string} name */
    const action = (name) => FIREWALL_ACTIONS.find(({ value }) => value === form.text(name))?.value;
    const firewall = { incoming: action("incoming"), outgoing: action("outgoing"), rules: readRules(form, "rules") };
    await api("SetFirewall", { name: domain.name, etag: domain.etag, ...firewall });
    notify("The firewall was saved.");
  }
  // The key resets the fields when the stored firewall changes.
  const fields = html`<div class="stack" key=${JSON.stringify([incoming, outgoing, rules])}>
    ${!rules && html`<p class="muted">There are no rules yet.</p>`} ${RuleEditor({ name: "rules", rules })}
    <h3>When no rule matches</h3>
    <div class="fields">
      ${Select({ label: "Other incoming traffic", name: "incoming", options: FIREWALL_ACTIONS, value: incoming })}
      ${Select({ label: "Other outgoing traffic", name: "outgoing", options: FIREWALL_ACTIONS, value: outgoing })}
    </div>
  </div>`;
  return html`${Card({ title: "Firewall", text: TEXT, children: Form({ confirm: "Save firewall", run: save, children: fields }) })}
  ${Banner({
    tone: "busy",
    children:
      "A rule cannot lock you out of this page or of the console. The diagnosis finds the rule that blocks a port.",
    actions: html`<a class="button" href=${pageOf(domain.name, "diagnosis")}>Check a port</a>`,
  })}`;
}

/** @param {Api.Firewall} firewall */
function ReadOnly({ incoming, outgoing, rules = [] }, title = "Firewall rules") {
  /** @param {Api.FirewallAction} [action] */
  const label = (action) => (action === "FIREWALL_ACTION_DROP" ? "Block" : "Allow");
  return html`${RuleTable("Rule", rules, title)}
  ${Details({ "Other incoming traffic": label(incoming), "Other outgoing traffic": label(outgoing) })}`;
}

/**
 * @param {string} heading
 * @param {Api.FirewallRule[]} rules
 * @param {string} title
 */
const RuleTable = (heading, rules, title) =>
  Table({
    label: heading === "Rule" ? title : `${title}: ${heading}`,
    from: { data: rules },
    rows: (rules) => rules,
    columns: [{ title: heading, cell: (rule) => `${rules.indexOf(rule) + 1}. ${describeRule(rule)}` }],
    empty: { title: "The server has no rules", text: "The actions below apply to all other traffic." },
  });
