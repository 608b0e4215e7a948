// @ts-check
// The health checks of `vpsctl doctor`, for the controllers and for nodes.

import { useEffect, useState } from "preact/hooks";
import {
  api,
  Button,
  capital,
  sentence,
  component,
  html,
  messageOf,
  Meter,
  Name,
  PageHeader,
  refresh,
} from "../ui/kit.js";
import { Status, Table, Tabs, useApi } from "../ui/kit.js";
import { forEach } from "./parts/bulk.js";
import { inBrowser, useFilters } from "./parts/filters.js";
import { useNodes } from "./parts/pickers.js";
import { count } from "./parts/quantity.js";

/** The checks contact other machines, so they are repeated seldom. */
export const CHECK_MS = 300_000;
/** Up to this many nodes are checked without being asked. */
const AT_ONCE_MAX = 20;

const ACRONYMS = /\b(bgp|cpu|kvm|mtu|tls)\b/g;

const TABS = [
  { id: "cluster", title: "Cluster" },
  { id: "nodes", title: "Nodes" },
];

/** @param {Api.Finding} finding */
const rank = ({ verdict = "VERDICT_OK" }) => ["VERDICT_OK", "VERDICT_WARNING", "VERDICT_ERROR"].indexOf(verdict);

/** @param {Api.Finding} finding */
export const isProblem = (finding) => rank(finding) > 0;

/** @type {import("../ui/kit.js").Column<Api.Finding>[]} */
const COLUMNS = [
  {
    title: "Result",
    cell: (finding) =>
      isProblem(finding) ? Status(["", "warning", "error"][rank(finding)]) : Status("passed", "good"),
  },
  {
    title: "Check",
    cell: ({ check = "" }) => capital(check.replace(/[-_]/g, " ").replace(ACRONYMS, (word) => word.toUpperCase())),
  },
  {
    title: "Details",
    cell: ({ message, advice }) =>
      html`${sentence(message)}${advice && html`<small class="below">Advice: ${advice}</small>`}`,
  },
];

/** @param {import("../ui/kit.js").PageProps} props */
export function DoctorPage({ id, query }) {
  const current = id === "nodes" ? id : "cluster";
  return html`${PageHeader({
    title: "Doctor",
    subtitle: "Health checks, with advice for each problem. They change nothing.",
    actions: current === "cluster" && Button({ label: "Check again", run: refresh }),
  })}
  ${Tabs({ label: "Doctor", base: "#/doctor", current, tabs: TABS })}
  ${current === "nodes" ? AllNodes({ query }) : Findings({})}`;
}

export const Findings = component((/** @type {{ node?: string }} */ { node }) =>
  Table({
    label: "Checks",
    from: useApi("ListFindings", { node }, CHECK_MS),
    rows: (data) => data.findings?.toSorted((a, b) => rank(b) - rank(a)),
    columns: COLUMNS,
    empty: { title: "No checks were run" },
  }),
);

const AllNodes = component((/** @type {{ query: URLSearchParams }} */ { query }) => {
  const nodes = useNodes();
  const names = (nodes.data ?? []).map(({ name = "" }) => name);
  const [run, setRun] = useState(0);
  const [{ checked, problems }, setResults] = useState({ checked: 0, problems: /** @type {Api.Finding[]} */ ([]) });
  const isStarted = names.length > 0 && (run > 0 || names.length <= AT_ONCE_MAX);
  /**
   * @param {string} node
   * @returns {Promise<Api.Finding[]>}
   */
  const check = (node) =>
    api("ListFindings", { node }).then(
      ({ findings = [] }) => findings.filter(isProblem),
      (error) => [{ subject: node, check: "reachability", verdict: "VERDICT_ERROR", message: messageOf(error) }],
    );
  useEffect(() => {
    if (!isStarted) return;
    const stopper = new AbortController();
    /** @param {string} node */
    async function add(node) {
      const found = await check(node);
      if (stopper.signal.aborted) return;
      setResults((held) => ({ checked: held.checked + 1, problems: [...held.problems, ...found] }));
    }
    setResults({ checked: 0, problems: [] });
    forEach(names, add, { signal: stopper.signal });
    return () => stopper.abort();
  }, [run, isStarted]);
  const text = `${count(checked)} of ${count(names.length)}`;
  const isDone = checked > 0 && checked >= names.length;
  const hint = "The page of a node lists all its checks.";
  return html`<div class="card">
      ${Meter({ label: "Nodes checked", used: checked, total: names.length, text, progress: true })}
      <div class="buttons">
        ${Button({ label: "Check all nodes", disabled: !names.length, run: () => setRun(run + 1) })}
      </div>
    </div>
    ${Table({
      label: "Problems of nodes",
      from: nodes,
      ...inBrowser(useFilters(query), problems, { verdict: rank, node: (finding) => finding.subject }, "verdict desc"),
      columns: [{ title: "Node", sort: "node", cell: ({ subject }) => html`<${Name} of=${subject} />` }, ...COLUMNS],
      empty: isDone
        ? { icon: "check", title: "All checks passed", text: hint }
        : { title: isStarted ? "Checking…" : "No node has been checked", text: hint },
    })}`;
});
