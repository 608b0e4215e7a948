// @ts-check
// The first page for staff: the cluster's figures, its problems and its latest activity.

import { Operations } from "../pages/activity.js";
import {
  Banner,
  component,
  html,
  Loaded,
  may,
  messageOf,
  PageHeader,
  plural,
  sentence,
  short,
  useApi,
} from "../ui/kit.js";
import { Checklist } from "./checklist.js";
import { CHECK_MS, isProblem } from "./doctor.js";
import { CreateLink } from "./parts/forms.js";
import { SLOW_MS, useTargets } from "./parts/pickers.js";
import { count } from "./parts/quantity.js";

/** @typedef {{ tone: "warn" | "bad", title: string, text?: string, path: string }} Problem */

const PROBLEMS_MAX = 8;

export function OverviewPage() {
  const status = useApi("GetStatus", {}, 10_000);
  // Roles that cannot see the cluster get no members and no figures.
  const isVisible = Boolean(status.data?.members);
  const isNew = isVisible && !status.data?.domainsTotal;
  /** @param {Api.ClusterStatus} cluster */
  function content(cluster) {
    return html`${isVisible && Figures(cluster)} ${isNew && Checklist({ cluster })} ${Problems({ cluster })}`;
  }
  const order = may("OrderDomain") && status.data && !isNew && CreateLink("Order VPS", "order");
  return html`${PageHeader({ title: "Overview", actions: order })} ${Loaded({ from: status, children: content })}
    <h2>Latest activity</h2>
    <${Operations} count=${6} />`;
}

/** @param {Api.ClusterStatus} cluster */
function Figures({ nodesReady = 0, nodesLost = 0, domainsRunning, domainsTotal, members = [], operationsActive }) {
  /**
   * @param {string} label
   * @param {string | false} path
   * @param {number} [part]
   * @param {number} [whole]
   */
  function figure(label, path, part, whole) {
    const content = html`<b>${count(part)}</b>${Boolean(whole) && ` of ${count(whole)}`}<span>${label}</span>`;
    return path ? html`<a class="card" href="#/${path}">${content}</a>` : html`<div class="card">${content}</div>`;
  }
  const reachable = members.filter((member) => member.reachable).length;
  return html`<div class="figures">
    ${figure("domains running", "servers", domainsRunning, domainsTotal)}
    ${figure("nodes ready", may("ListNodes") && "nodes", nodesReady, nodesReady + nodesLost)}
    ${figure("controllers reachable", may("ListFindings") && "doctor", reachable, members.length)}
    ${figure("operations in progress", "operations", operationsActive)}
  </div>`;
}

/** @param {Api.DomainState} state */
const useDomainsIn = (state) => useApi("ListDomains", { states: [state], orderBy: "name", pageSize: 1 }, SLOW_MS);

const Problems = component((/** @type {{ cluster: Api.ClusterStatus }} */ { cluster }) => {
  const findings = useApi("ListFindings", may("ListFindings") ? {} : null, CHECK_MS);
  const webhooks = useApi("ListWebhooks", may("ListWebhooks") ? {} : null, SLOW_MS);
  const [failed, lost, targets] = [
    useDomainsIn("DOMAIN_STATE_FAILED"),
    useDomainsIn("DOMAIN_STATE_LOST"),
    useTargets(),
  ];
  /**
   * @param {number | undefined} total
   * @param {string} noun
   * @param {string} state
   * @param {string} path
   * @returns {Problem[]}
   */
  const counted = (total, noun, state, path) =>
    total ? [{ tone: "bad", title: `${plural(total, noun)} ${state}`, path }] : [];
  /** @type {Problem[]} */
  const problems = [
    ...counted(may("ListNodes") ? cluster.nodesLost : 0, "node", "unreachable", "nodes?state=lost"),
    ...counted(lost.data?.totalSize, "domain", "on unreachable nodes", "servers?state=lost"),
    ...counted(failed.data?.totalSize, "domain", "failed", "servers?state=failed"),
  ];
  for (const { verdict, message = "", advice } of findings.data?.findings?.filter(isProblem) ?? []) {
    problems.push({
      tone: verdict === "VERDICT_ERROR" ? "bad" : "warn",
      title: sentence(message),
      text: sentence(advice),
      path: "doctor",
    });
  }
  for (const { name, clusterStateError: text } of targets.data ?? []) {
    if (text)
      problems.push({
        tone: "bad",
        title: `The cluster's state was not stored in ${short(name)}`,
        text,
        path: "backup-targets",
      });
  }
  for (const { name = "", failed } of webhooks.data?.webhooks ?? []) {
    if (failed)
      problems.push({
        tone: "warn",
        title: `${plural(failed, "event")} did not reach the webhook ${short(name)}`,
        path: name,
      });
  }
  problems.sort((a, b) => a.tone.localeCompare(b.tone));
  const queries = [failed, lost, targets, may("ListFindings") && findings, may("ListWebhooks") && webhooks].filter(
    (query) => !!query,
  );
  const error = queries.find((query) => query.error)?.error;
  const isComplete = queries.every((query) => query.data);
  const banner = (/** @type {Problem} */ { tone, title, text, path }) =>
    Banner({
      tone,
      title,
      children: text,
      actions: html`<a class="button" href="#/${path}" aria-label="Show: ${title}">Show</a>`,
    });
  const quiet = isComplete
    ? Banner({ tone: "good", children: "No problems were found." })
    : html`<p class="muted" role="status">Checking…</p>`;
  return html`<h2>Problems</h2>
    <div class="stack tight">
      ${problems.slice(0, PROBLEMS_MAX).map(banner)}
      ${problems.length > PROBLEMS_MAX && html`<p class="muted">And ${problems.length - PROBLEMS_MAX} more.</p>`}
      ${error ? Banner({ tone: "warn", title: "Some checks did not run", children: messageOf(error) }) : !problems.length && quiet}
    </div>`;
});
