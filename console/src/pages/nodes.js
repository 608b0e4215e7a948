// A node's state and load, and the plan of its drain.

import { duration, number, plural, short, size, word } from "../format.js";
import { Moves, traffic } from "../moves.js";
import { Banner, html, Loaded, Meter, useApi } from "../ui/kit.js";

export function stateOf(node) {
  if (word(node.state) !== "ready") return word(node.state);
  if (node.inMaintenance && word(node.drainState) !== "draining") return "in maintenance";
  return word(node.drainState) || (node.cordoned ? "cordoned" : node.fault ? "impaired" : "ready");
}

/**
 * The space that a pool has for volumes and snapshots.
 * @param {Api.Pool} pool
 */
export const allocatable = ({ sizeBytes, overcommit, unavailableBytes, backupReserveBytes }) =>
  Math.max(0, number(sizeBytes) * (overcommit ?? 1) - number(unavailableBytes) - number(backupReserveBytes));

export function NodeLoad({ node, pools = [] }) {
  const { capacity = {}, reserved = {}, usage = {} } = node;
  const room = (label, used, total, unit) => {
    const text = `${unit(Math.max(0, number(total) - number(used)))} free of ${unit(total)}`;
    return html`<${Meter} label=${label} used=${used} total=${total} text=${text} />`;
  };
  // With overcommit, the data can fill a pool before its allocation does.
  const space = (pool) => {
    const isFuller = number(pool.sizeBytes) - number(pool.usedBytes) < allocatable(pool) - number(pool.promisedBytes);
    const [used, total] = isFuller ? [pool.usedBytes, pool.sizeBytes] : [pool.promisedBytes, allocatable(pool)];
    return room(`Pool ${short(pool.name)}`, used, total, size);
  };
  const cores = number(usage.cpuMillicores) / 1000;
  const load = usage.cpuCores
    ? `${Math.min(100, Math.round((100 * cores) / usage.cpuCores))} % of ${plural(usage.cpuCores, "core")}`
    : "unknown";
  return html`<div class="meters">
    <${Meter} label="CPU load" used=${cores} total=${usage.cpuCores} text=${load} />
    ${room("Memory", reserved.memoryBytes, capacity.memoryBytes, size)}
    ${room("vCPUs", reserved.vcpus, capacity.vcpus, number)} ${pools.map(space)}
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
