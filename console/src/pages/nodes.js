// A node's state and load, and the plan of its drain.

import { duration, number, plural, short, size, word } from "../format.js";
import { Moves, traffic } from "../moves.js";
import { Banner, html, Loaded, Meter, useApi } from "../ui/kit.js";

export function stateOf(node) {
  if (word(node.state) !== "ready") return word(node.state);
  if (node.inMaintenance && word(node.drainState) !== "draining") return "in maintenance";
  return word(node.drainState) || (node.cordoned ? "cordoned" : node.fault ? "impaired" : "ready");
}

export function NodeLoad({ node, pools = [] }) {
  const { capacity = {}, reserved = {}, usage = {} } = node;
  const room = (label, used, total, unit) => {
    const text = `${unit(Math.max(0, number(total) - number(used)))} free of ${unit(total)}`;
    return html`<${Meter} label=${label} used=${used} total=${total} text=${text} />`;
  };
  const cores = number(usage.cpuMillicores) / 1000;
  const load = usage.cpuCores
    ? `${Math.min(100, Math.round((100 * cores) / usage.cpuCores))} % of ${plural(usage.cpuCores, "core")}`
    : "unknown";
  return html`<div class="meters">
    <${Meter} label="CPU load" used=${cores} total=${usage.cpuCores} text=${load} />
    ${room("Memory", reserved.memoryBytes, capacity.memoryBytes, size)}
    ${room("vCPUs", reserved.vcpus, capacity.vcpus, number)}
    ${pools.map((pool) => room(`Pool ${short(pool.name)}`, pool.usedBytes, pool.sizeBytes, size))}
  </div>`;
}

export function DrainPlan({ node }) {
  return html`<p>
      Domains are migrated to other nodes and keep running. The node accepts no new domains until you return it to
      service.
    </p>
    <${Loaded} from=${useApi("PlanDrain", { name: node.name }, 30_000)}>
      ${({ moves = [], expectedTime }) => {
        const stay = moves.filter((move) => !move.toNode).length;
        return html`<${Moves} moves=${moves} />
          ${stay > 0 && Banner({ tone: "warn", children: `${plural(stay, "domain")} cannot be migrated, so the node will not be empty.` })}
          <p class="muted">
            ${moves.length > stay ? `Estimated duration: ${duration(Math.max(1, parseFloat(expectedTime)))}.` : "No domains will be migrated."}
            ${traffic(moves) && ` To send: ${traffic(moves)}.`}
          </p>`;
      }}
    <//>`;
}
