// The cluster's hosts with their load and room, and the way into a drain.

import { useState } from "preact/hooks";
import { call, change, may, useData, useList } from "../api.js";
import { duration, number, plural, short, size, word } from "../format.js";
import { Moves } from "../moves.js";
import { Action, Ask, Badge, Facts, Gauge, html, Loaded, Name } from "../widgets.js";
import { Events, Operations } from "./activity.js";
import { Domains } from "./domains.js";

const PAGE = 60;

export function NodesPage() {
  const [count, setCount] = useState(PAGE);
  const { data: cluster } = useData("cluster");
  const figure = (label, part, all) =>
    html`<div class="card">
      <b>${number(part).toLocaleString("en")}</b>${all && ` of ${all.toLocaleString("en")}`}<span>${label}</span>
    </div>`;
  return html`<h1>Nodes</h1>
    <div class="figures">
      ${
        cluster && [
          figure("nodes ready", cluster.nodesReady, number(cluster.nodesReady) + number(cluster.nodesLost) || null),
          figure("domains running", cluster.domainsRunning, cluster.domainsTotal),
          figure(
            "controllers reachable",
            cluster.members.filter((member) => member.reachable).length,
            cluster.members.length,
          ),
          figure("operations in progress", cluster.operationsActive),
        ]
      }
    </div>
    <${Loaded} from=${useList("nodes", {}, count)}>
      ${({ items, more }) =>
        html`<${NodeCards} nodes=${items} />
          ${!items.length && html`<p class="card muted">No nodes have joined yet. Create a join token with: vpsctl node token NAME</p>`}
          ${more && html`<button onClick=${() => setCount(count + PAGE)}>Show more</button>`}`}
    <//>
    <h2>Latest activity</h2>
    <${Operations} count=${6} />`;
}

export function NodePage({ name }) {
  return html`<h1>${short(name)}</h1>
    <${Loaded} from=${useData(name)}>
      ${(node) => {
        const labels = Object.entries(node.labels ?? {}).map((label) => label.join("="));
        const facts = {
          Address: node.address,
          Agent: node.agentVersion,
          Kernel: node.kernelVersion,
          Labels: labels.join(", "),
        };
        return html`<${NodeCards} nodes=${[node]}><${Facts} of=${facts} /><//>
          <h2>Domains</h2>
          <${Domains} query=${{ node: name }} />
          <h2>Events</h2>
          <${Events} subject=${name} count=${20} />`;
      }}
    <//>`;
}

export function NodeCards({ nodes, children }) {
  const pools = Map.groupBy(useData("pools", 15_000).data?.pools ?? [], (pool) => pool.name.split("/pools/")[0]);
  return html`<div class="cards">
    ${nodes.map((node) => html`<${NodeCard} key=${node.name} node=${node} pools=${pools.get(node.name)} />`)}${children}
  </div>`;
}

function stateOf(node) {
  if (word(node.state) !== "ready") return word(node.state);
  if (node.inMaintenance && word(node.drainState) !== "draining") return "in maintenance";
  return word(node.drainState) || (node.cordoned ? "cordoned" : "ready");
}

function NodeCard({ node, pools = [] }) {
  const { capacity = {}, reserved = {}, usage = {} } = node;
  const room = (label, used, total, unit) => {
    const text = `${unit(Math.max(0, number(total) - number(used)))} free of ${unit(total)}`;
    return html`<${Gauge} label=${label} used=${used} total=${total} text=${text} />`;
  };
  const cores = number(usage.cpuMillicores) / 1000;
  const load = usage.cpuCores
    ? `${Math.min(100, Math.round((100 * cores) / usage.cpuCores))} % of ${plural(usage.cpuCores, "core")}`
    : "unknown";
  return html`<section class="card" aria-label=${short(node.name)}>
    <div class="title">
      <h3><${Name} of=${node.name} /></h3>
      <${Badge} state=${stateOf(node)} />
    </div>
    ${node.stateReason && html`<p class="muted">${node.stateReason}</p>`}
    <${Gauge} label="CPU load" used=${cores} total=${usage.cpuCores} text=${load} />
    ${room("Memory", reserved.memoryBytes, capacity.memoryBytes, size)}
    ${room("vCPUs", reserved.vcpus, capacity.vcpus, number)}
    ${pools.map((pool) => room(`Pool ${short(pool.name)}`, pool.usedBytes, pool.sizeBytes, size))}
    <div class="buttons">
      <span class="grow">${plural(node.domainCount, "domain")}</span><${NodeActions} node=${node} />
    </div>
  </section>`;
}

function NodeActions({ node }) {
  const show = (operation) => (location.hash = `#/${operation.name}`);
  if (stateOf(node) === "draining") {
    const watch = async () => show((await call("GET", `operations?target=${node.name}&pageSize=1`)).operations[0]);
    return html`<${Action} class="primary" run=${watch}>View drain<//>`;
  }
  if (!may("DrainNode")) return null;
  const reopen = () =>
    node.inMaintenance ? change(`${node.name}:endMaintenance`).then(show) : call("POST", `${node.name}:uncordon`);
  const drain = () => change(`${node.name}:drain`).then(show);
  const canDrain = word(node.state) === "ready" && (!node.cordoned || node.domainCount > 0);
  return html`${node.cordoned && html`<${Action} run=${reopen}>Return to service<//>`}
  ${canDrain && html`<${Ask} label="Drain…" title="Drain ${short(node.name)}" confirm="Start drain" run=${drain}><${DrainPlan} node=${node} /><//>`}`;
}

function DrainPlan({ node }) {
  return html`<p>
      Domains are migrated to other nodes and keep running. The node accepts no new domains until you return it to
      service.
    </p>
    <${Loaded} from=${useData(`${node.name}/drainPlan`, 30_000)}>
      ${({ moves = [], expectedTime }) => {
        const stay = moves.filter((move) => !move.toNode).length;
        return html`<${Moves} moves=${moves} />
          ${stay > 0 && html`<p class="note warn">${plural(stay, "domain")} cannot be migrated, so the node will not be empty.</p>`}
          <p class="muted">
            ${moves.length > stay ? `Estimated duration: ${duration(Math.max(1, parseFloat(expectedTime)))}.` : "No domains will be migrated."}
          </p>`;
      }}
    <//>`;
}
