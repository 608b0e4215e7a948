// @ts-check
// Provider rules, with the block of outgoing mail as a setting of its own.

import { Checkbox, html, readRules, RuleEditor } from "../../ui/kit.js";

const SMTP_PORT = "25";

/**
 * @param {Api.FirewallAction} action
 * @returns {Api.FirewallRule}
 */
export const mailRule = (action) => ({
  direction: "FIREWALL_DIRECTION_OUTGOING",
  action,
  protocol: "FIREWALL_PROTOCOL_TCP",
  ports: [SMTP_PORT],
});

/** @param {Api.FirewallRule} rule */
export const isMailRule = ({ direction, protocol, ports, remotes }) =>
  direction === "FIREWALL_DIRECTION_OUTGOING" &&
  protocol === "FIREWALL_PROTOCOL_TCP" &&
  String(ports) === SMTP_PORT &&
  !remotes?.length;

/** @param {Api.FirewallRule} rule */
const blocks = (rule) => rule.action === "FIREWALL_ACTION_DROP";

/**
 * The checkbox stands for a last rule. A block that is followed by a rule that allows something stays in the list,
 * because moving it could change the outcome.
 * @param {Api.ProviderRules | undefined} held
 */
export function ProviderRulesFields(held) {
  const all = held?.rules ?? [];
  const at = all.findLastIndex((rule, index) => isMailRule(rule) && all.slice(index).every(blocks));
  const hint = "Blocks TCP port 25. You can allow it for a single domain on its page.";
  return html`${Checkbox({ label: "Block outgoing mail", name: "blockMail", checked: at >= 0, hint })}
  ${RuleEditor({ name: "rules", rules: all.filter((_, index) => index !== at) })}`;
}

/** @param {import("../../ui/kit.js").FormValues} form */
export const readProviderRules = (form) => ({
  rules: [...readRules(form, "rules"), ...(form.checked("blockMail") ? [mailRule("FIREWALL_ACTION_DROP")] : [])],
});
