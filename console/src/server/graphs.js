// @ts-check
// Graphs of a server's CPU, memory, network and disk use.

import { Card, component, Empty, html, Loaded, number, size, useApi } from "../ui/kit.js";
import { Chart } from "./chart.js";
import { bitRate, pageOf } from "./model.js";

/** @type {{ id: string, title: string, range: Api.MetricsRange, seconds: number, refreshMs: number }[]} */
const RANGES = [
  { id: "live", title: "Live", range: "METRICS_RANGE_LIVE", seconds: 300, refreshMs: 5000 },
  { id: "hour", title: "Hour", range: "METRICS_RANGE_HOUR", seconds: 3600, refreshMs: 30_000 },
  { id: "day", title: "Day", range: "METRICS_RANGE_DAY", seconds: 86_400, refreshMs: 60_000 },
  { id: "month", title: "Month", range: "METRICS_RANGE_MONTH", seconds: 31 * 86_400, refreshMs: 300_000 },
];

/**
 * @typedef {object} Graph
 * @property {string} title
 * @property {Record<string, Exclude<keyof Api.MetricsPoint, "time">>} series The field of each line.
 * @property {(value: number) => string} unit
 * @property {number} least The axis reaches at least this value, so that an idle server looks idle.
 * @property {number} [factor] Converts the field to the unit.
 * @property {boolean} [binary] Puts the ticks at powers of two.
 * @property {boolean} [optional] A point without the field has no value, instead of 0.
 */

/**
 * @param {Api.CpuCredits} credits
 * @returns {Graph}
 */
const creditsGraph = ({ baselinePercent, budgetSeconds }) => ({
  title: `CPU credits, for use above ${baselinePercent} % of one CPU`,
  series: { Left: "cpuCreditSeconds" },
  unit: (minutes) => `${+minutes.toFixed(1)} min`,
  least: number(budgetSeconds) / 60,
  factor: 1 / 60,
  optional: true,
});

/**
 * @param {Api.Domain} domain
 * @returns {Graph[]}
 */
const graphsOf = ({ spec }) => [
  { title: "CPU", series: { Used: "cpuPercent" }, unit: (value) => `${+value.toFixed(1)} %`, least: 100 },
  ...(spec?.cpuCredits ? [creditsGraph(spec.cpuCredits)] : []),
  {
    title: "Memory, including caches",
    series: { Used: "memoryBytes" },
    unit: size,
    least: number(spec?.memoryBytes),
    binary: true,
  },
  {
    title: "Network",
    series: { In: "netInBytesPerSecond", Out: "netOutBytesPerSecond" },
    unit: bitRate,
    least: 10_000,
    factor: 8,
  },
  {
    title: "Disk",
    series: { Read: "diskReadBytesPerSecond", Write: "diskWriteBytesPerSecond" },
    unit: (value) => `${size(value)}/s`,
    least: 65_536,
    binary: true,
  },
  {
    title: "Packets",
    series: { In: "netInPacketsPerSecond", Out: "netOutPacketsPerSecond" },
    unit: (value) => `${value.toLocaleString("en", { notation: "compact" })}/s`,
    least: 10,
  },
];

/** @param {import("./model.js").TabProps} props */
export function Graphs({ domain, query }) {
  const current = RANGES.find(({ id }) => id === query.get("range")) ?? RANGES[1];
  const links = RANGES.map(
    ({ id, title }) =>
      html`<a href="${pageOf(domain.name, "graphs")}?range=${id}" aria-current=${id === current.id}>${title}</a>`,
  );
  return html`<nav class="segments" aria-label="Period">${links}</nav>
    ${Charts({ domain, range: current.range })}`;
}

/** @typedef {{ domain: Api.Domain, range: Api.MetricsRange, only?: string[] }} ChartsProps */

export const Charts = component((/** @type {ChartsProps} */ { domain, range, only }) => {
  const { seconds, refreshMs } = RANGES.find((other) => other.range === range) ?? RANGES[1];
  const from = useApi("GetMetrics", { name: domain.name, range }, refreshMs);
  /** @param {Api.Metrics} metrics */
  function show(metrics) {
    if (!metrics.points) {
      const text = "Graphs are recorded while the server runs. The first values appear within a minute of its start.";
      return Card({ children: Empty({ icon: "chart", title: "No measurements in this period", text }) });
    }
    const graphs = graphsOf(domain).filter(({ title }) => !only || only.includes(title));
    return html`<div class="cards charts" key=${range}>
      ${graphs.map((graph) => Chart({ graph, metrics, seconds }))}
    </div>`;
  }
  return Loaded({ from, children: show });
});
