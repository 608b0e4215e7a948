// @ts-check
// An editor for an ordered list of firewall rules.

import { useRef, useState } from "preact/hooks";
import { Button, Menu } from "./controls.js";
import { Select, TextField } from "./fields.js";
import { component, html } from "./view.js";

const RULES_MAX = 64;

/** @type {{ value: Api.FirewallDirection, label: string }[]} */
const DIRECTIONS = [
  { value: "FIREWALL_DIRECTION_INCOMING", label: "Incoming" },
  { value: "FIREWALL_DIRECTION_OUTGOING", label: "Outgoing" },
];

/** @type {{ value: Api.FirewallAction, label: string }[]} */
export const FIREWALL_ACTIONS = [
  { value: "FIREWALL_ACTION_ACCEPT", label: "Allow" },
  { value: "FIREWALL_ACTION_DROP", label: "Block" },
];

/** @type {{ value: Api.FirewallProtocol, label: string }[]} */
const PROTOCOLS = [
  { value: "FIREWALL_PROTOCOL_TCP", label: "TCP" },
  { value: "FIREWALL_PROTOCOL_UDP", label: "UDP" },
  { value: "FIREWALL_PROTOCOL_ICMP", label: "Ping" },
  { value: "FIREWALL_PROTOCOL_UNSPECIFIED", label: "Any" },
  { value: "FIREWALL_PROTOCOL_OTHER", label: "Other" },
];

/** @type {Api.FirewallRule} */
const NEW_RULE = {
  direction: "FIREWALL_DIRECTION_INCOMING",
  action: "FIREWALL_ACTION_ACCEPT",
  protocol: "FIREWALL_PROTOCOL_TCP",
};

/** @param {Api.FirewallRule} rule */
const hasPorts = ({ protocol }) => protocol === "FIREWALL_PROTOCOL_TCP" || protocol === "FIREWALL_PROTOCOL_UDP";

/** @param {string} text */
const split = (text) =>
  text
    .replace(/\s*[-–]\s*/g, "-")
    .split(/[\s,;]+/)
    .filter(Boolean);

/** @param {Api.FirewallRule} rule */
export const protocolOf = ({ protocol, ipProtocol }) =>
  ipProtocol?.toUpperCase() ?? PROTOCOLS.find(({ value }) => value === protocol)?.label ?? "Any";

/**
 * Such as `Block incoming TCP port 22 from anywhere`.
 * @param {Api.FirewallRule} rule
 */
export function describeRule(rule) {
  const { action, direction, ports, remotes } = rule;
  const isOutgoing = direction === "FIREWALL_DIRECTION_OUTGOING";
  return [
    action === "FIREWALL_ACTION_DROP" ? "Block" : "Allow",
    isOutgoing ? "outgoing" : "incoming",
    protocolOf(rule).replace("Any", "traffic").replace("Ping", "ping"),
    ...(ports?.length ? [ports.length > 1 ? "ports" : "port", ports.join(", ")] : []),
    isOutgoing ? "to" : "from",
    remotes?.join(", ") || "anywhere",
  ].join(" ");
}

/**
 * The rules of the RuleEditor with this name.
 * @param {import("./form.js").FormValues} form
 * @param {string} name
 * @returns {Api.FirewallRule[]}
 */
export const readRules = (form, name) => JSON.parse(form.text(name) || "[]");

/**
 * Omits the fields that the rule's protocol does not have.
 * @param {Api.FirewallRule} rule
 */
const tidy = (rule) => ({
  ...rule,
  ports: hasPorts(rule) ? rule.ports : undefined,
  ipProtocol: rule.protocol === "FIREWALL_PROTOCOL_OTHER" ? rule.ipProtocol : undefined,
});

/** @typedef {{ name: string, rules?: Api.FirewallRule[], onlyAllows?: boolean }} RuleEditorProps */

/** A form field. `rules` is the initial value. */
export const RuleEditor = component((/** @type {RuleEditorProps} */ { name, rules, onlyAllows }) => {
  const box = useRef(/** @type {HTMLElement | null} */ (null));
  const [rows, setRows] = useState(() => (rules ?? []).map((rule, id) => ({ id, rule })));
  /** Focuses a row once it is rendered, or the last button if there is no such row. */
  const focus = (/** @type {number} */ at) =>
    requestAnimationFrame(() => {
      const buttons = [...(box.current?.querySelectorAll("button") ?? [])];
      (box.current?.querySelectorAll("fieldset")[at]?.querySelector("select") ?? buttons.at(-1))?.focus();
    });
  function add() {
    setRows([...rows, { id: Math.max(0, ...rows.map((row) => row.id)) + 1, rule: NEW_RULE }]);
    focus(rows.length);
  }
  const editors = rows.map((row, at) => {
    /** @param {number} [to] The new position. Without it, the rule is removed. */
    function move(to) {
      const others = rows.toSpliced(at, 1);
      setRows(to === undefined ? others : others.toSpliced(to, 0, row));
      focus(to ?? at);
    }
    const items = [
      { label: "Move up", disabled: at === 0, run: () => move(at - 1) },
      { label: "Move down", disabled: at === rows.length - 1, run: () => move(at + 1) },
      { label: "Remove", danger: true, run: () => move() },
    ];
    /** @param {Api.FirewallRule} change */
    const update = (change) => setRows((rows) => rows.with(at, { ...row, rule: { ...rows[at].rule, ...change } }));
    return html`<fieldset key=${row.id} class="rule" aria-label="Rule ${at + 1}">
      <span class="rule-number" aria-hidden="true">${at + 1}</span>
      ${RuleFields(row.rule, update, onlyAllows)} ${Menu({ name: `Actions for rule ${at + 1}`, items })}
    </fieldset>`;
  });
  return html`<div class="rules" ref=${box}>
    <input type="hidden" name=${name} value=${JSON.stringify(rows.map((row) => tidy(row.rule)))} />
    ${editors}
    <div class="buttons">
      ${Button({ label: "Add rule", icon: "plus", disabled: rows.length >= RULES_MAX, run: add })}
      <small>The first matching rule applies. Separate several ports or addresses with commas.</small>
    </div>
  </div>`;
});

/**
 * @param {Api.FirewallRule} rule
 * @param {(change: Api.FirewallRule) => void} update
 */
function RuleFields(rule, update, onlyAllows = false) {
  /**
   * @param {string} label
   * @param {"action" | "direction" | "protocol"} field
   * @param {import("./fields.js").Option[]} options
   * @param {string} [value]
   */
  const choice = (label, field, options, value = rule[field]) =>
    Select({ label, name: "", options, value, onChange: (value) => update({ [field]: value }) });
  /**
   * @param {string} label
   * @param {"ports" | "remotes"} field
   * @param {string} placeholder
   */
  const list = (label, field, placeholder, disabled = false) =>
    TextField({
      label,
      name: "",
      placeholder,
      disabled,
      optional: true,
      value: rule[field]?.join(", "),
      onChange: (text) => update({ [field]: split(text) }),
    });
  const actions = onlyAllows ? FIREWALL_ACTIONS.slice(0, 1) : FIREWALL_ACTIONS;
  const isOther = rule.protocol === "FIREWALL_PROTOCOL_OTHER";
  const onChange = (/** @type {string} */ text) => update({ ipProtocol: text.trim() });
  return html`${choice("Action", "action", actions)} ${choice("Direction", "direction", DIRECTIONS)}
  ${choice("Protocol", "protocol", PROTOCOLS, rule.protocol ?? "FIREWALL_PROTOCOL_UNSPECIFIED")}
  ${isOther && TextField({ label: "Name or number", name: "", placeholder: "gre", value: rule.ipProtocol, onChange })}
  ${!isOther && list("Ports", "ports", "All ports", !hasPorts(rule))}
  ${list(rule.direction === "FIREWALL_DIRECTION_OUTGOING" ? "Destinations" : "Sources", "remotes", "Anywhere")}`;
}
