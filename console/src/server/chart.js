// @ts-check
// One graph, drawn by uPlot. Its legend gives the same figures as text.

import { useEffect, useMemo, useRef, useState } from "preact/hooks";
import { component, html, number } from "../ui/kit.js";

/** @typedef {import("./graphs.js").Graph} Graph */
/** @typedef {[number[], ...(number | null)[][]]} Columns The times in seconds, then the values of each line. */

const HEIGHT = 170;
/** Each is distinct on a light and on a dark page. */
const COLOURS = ["#3b82f6", "#d97706"];
const AXIS = { stroke: "#7d8896", grid: { stroke: "#7d889626", width: 1 }, ticks: { show: false } };
const POWERS_OF_TWO = Array.from({ length: 50 }, (_, power) => 2 ** power);
const DAY_SECONDS = 86_400;

/**
 * A null interrupts the lines where the server did not run.
 * @param {Graph} graph
 * @param {Api.Metrics} metrics
 * @returns {Columns}
 */
function columnsOf({ series, factor = 1, optional }, { points = [], step = "60s", unmeasuredFields = [] }) {
  const timeOf = (/** @type {Api.MetricsPoint} */ point) => Date.parse(point.time ?? "") / 1000;
  const rows = points.flatMap((point, at) => {
    const row = { time: timeOf(point), point };
    const follows = at === 0 || row.time - timeOf(points[at - 1]) < 1.5 * parseFloat(step);
    return follows ? [row] : [{ time: row.time - parseFloat(step), point: null }, row];
  });
  const lines = Object.values(series).map((field) => {
    const isMeasured = !unmeasuredFields.includes(field.replace(/[A-Z]/g, (letter) => `_${letter.toLowerCase()}`));
    return rows.map(({ point }) =>
      point && isMeasured && (!optional || field in point) ? number(point[field]) * factor : null,
    );
  });
  return [rows.map(({ time }) => time), ...lines];
}

/**
 * @param {Graph} graph
 * @param {number} seconds
 * @param {(index: number | null) => void} onCursor
 * @returns {Omit<import("uplot").Options, "width" | "height">}
 */
function optionsOf({ series, unit, least, binary }, seconds, onCursor) {
  /** @type {Intl.DateTimeFormatOptions} */
  const format = seconds > DAY_SECONDS ? { month: "short", day: "numeric" } : { timeStyle: "short" };
  const label = (/** @type {number} */ time) => new Date(time * 1000).toLocaleString([], format);
  const steps = [60, 120, 300, 600, 900, 1800, ...[1, 2, 3, 6, 12, 24, 48, 120, 240].map((hours) => hours * 3600)];
  return {
    legend: { show: false },
    padding: [10, 24, 0, 0],
    cursor: { y: false, drag: { x: false } },
    hooks: { setCursor: [(plot) => onCursor(plot.cursor.idx ?? null)] },
    scales: {
      x: {
        range(plot) {
          const end = Math.max(Date.now() / 1000, plot.data[0][plot.data[0].length - 1]);
          return [end - seconds, end];
        },
      },
      y: { range: (_plot, _least, most) => [0, most > least ? most * 1.1 : least] },
    },
    axes: [
      { ...AXIS, size: 28, space: 70, incrs: steps, values: (_, ticks) => ticks.map(label) },
      { ...AXIS, size: 78, values: (_, ticks) => ticks.map(unit), ...(binary && { incrs: POWERS_OF_TWO }) },
    ],
    series: [
      {},
      ...Object.keys(series).map((_, at) => ({
        stroke: COLOURS[at],
        fill: `${COLOURS[at]}22`,
        width: 1.5,
        points: { size: 3 },
      })),
    ],
  };
}

/** @typedef {{ graph: Graph, metrics: Api.Metrics, seconds: number }} ChartProps */

export const Chart = component((/** @type {ChartProps} */ { graph, metrics, seconds }) => {
  const box = useRef(/** @type {HTMLElement | null} */ (null));
  const [plot, setPlot] = useState(/** @type {import("uplot") | null} */ (null));
  const [cursor, setCursor] = useState(/** @type {number | null} */ (null));
  const columns = useMemo(() => columnsOf(graph, metrics), [metrics]);
  useEffect(() => {
    const element = box.current;
    if (!element) return;
    const measure = () => ({ width: element.clientWidth, height: HEIGHT });
    const created = import("uplot").then(
      ({ default: Plot }) => new Plot({ ...optionsOf(graph, seconds, setCursor), ...measure() }, columns, element),
    );
    created.then(setPlot);
    const resized = new ResizeObserver(() => created.then((plot) => plot.setSize(measure())));
    resized.observe(element);
    return () => {
      resized.disconnect();
      created.then((plot) => plot.destroy());
    };
  }, [graph.least]);
  useEffect(() => plot?.setData(columns), [plot, columns]);

  const [times, ...lines] = columns;
  const pointed =
    cursor !== null &&
    times[cursor] &&
    new Date(times[cursor] * 1000).toLocaleString([], { dateStyle: "medium", timeStyle: "medium" });
  const legend = Object.keys(graph.series).map((label, at) => {
    const values = lines[at].filter((value) => value !== null);
    const shown = pointed ? lines[at][cursor] : values.at(-1);
    const peak = !pointed && values.length > 0 && `peak ${graph.unit(Math.max(...values))}`;
    return html`<span class="line">
      <i style=${{ background: COLOURS[at] }} />${label}
      <b>${typeof shown === "number" ? graph.unit(shown) : "not measured"}</b><span class="muted">${peak}</span>
    </span>`;
  });
  return html`<figure class="card chart">
    <figcaption><strong>${graph.title}</strong><small>${pointed}</small></figcaption>
    <div ref=${box} style=${{ height: `${HEIGHT}px` }} aria-hidden="true" />
    <div class="legend">${legend}</div>
  </figure>`;
});
