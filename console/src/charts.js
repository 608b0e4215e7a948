// A domain's last day, hour by hour.

import { useEffect, useRef } from "preact/hooks";
import { number, size } from "./format.js";
import { html } from "./widgets.js";

const HOUR = 3600;
const HEIGHT = 150;
// Each can be read on a light page and on a dark one.
const COLOURS = ["#14a394", "#d98a1f"];
const AXIS = { stroke: "#7d8896", grid: { stroke: "#7d889622" }, ticks: { show: false } };
const BYTE_STEPS = Array.from({ length: 50 }, (_, power) => 2 ** power);

export function Charts({ records = [] }) {
  const byHour = new Map(records.map((record) => [Date.parse(record.hour) / 1000, record.consumed ?? {}]));
  const last = records.length ? Math.max(...byHour.keys()) : Math.floor(Date.now() / 1000 / HOUR) * HOUR;
  const hours = Array.from({ length: 24 }, (_, index) => last - (23 - index) * HOUR);
  const of = (figure) => hours.map((hour) => (byHour.has(hour) ? number(figure(byHour.get(hour))) : null));
  const cpu = { Used: of((used) => (100 * number(used.cpuMs)) / (number(used.vcpuMs) || Infinity)) };
  const traffic = { In: of((used) => used.netInBytes), Out: of((used) => used.netOutBytes) };
  const disk = { Written: of((used) => used.diskWrittenBytes) };
  return html`<div class="cards">
    <${Chart} title="CPU" hours=${hours} series=${cpu} unit=${(value) => `${+value.toFixed(1)} %`} />
    <${Chart} title="Traffic per hour" hours=${hours} series=${traffic} unit=${size} />
    <${Chart} title="Disk writes per hour" hours=${hours} series=${disk} unit=${size} />
  </div>`;
}

function Chart({ title, hours, series, unit }) {
  const box = useRef();
  const data = [hours, ...Object.values(series)];
  useEffect(() => {
    const element = box.current;
    const measure = () => ({ width: element.clientWidth, height: HEIGHT });
    const drawn = import("uplot").then(({ default: Plot }) => {
      const labels = Object.keys(series);
      const bars = (label, index) => ({
        label,
        stroke: COLOURS[index],
        fill: COLOURS[index],
        points: { show: false },
        paths: Plot.paths.bars({ size: [0.7 / labels.length], align: labels.length > 1 ? 2 * index - 1 : 0 }),
        // Without a pointer on the chart, the legend shows the present hour.
        value: (_, value) => unit(value ?? series[label].at(-1) ?? 0),
      });
      const clock = (at) => new Date(at * 1000).toLocaleTimeString([], { timeStyle: "short" });
      const options = {
        ...measure(),
        cursor: { y: false, drag: { x: false } },
        scales: {
          x: { range: [hours[0] - HOUR, hours.at(-1) + HOUR] },
          y: { range: (_, __, most) => [0, Math.max(4, most * 1.1)] },
        },
        axes: [
          { ...AXIS, size: 28, space: 70, values: (_, ticks) => ticks.map(clock) },
          { ...AXIS, size: 64, values: (_, ticks) => ticks.map(unit), ...(unit === size && { incrs: BYTE_STEPS }) },
        ],
        series: [{ label: "Hour", value: (_, at) => clock(at ?? hours.at(-1)) }, ...labels.map(bars)],
      };
      return new Plot(options, data, element);
    });
    const resized = new ResizeObserver(() => drawn.then((plot) => plot.setSize(measure())));
    resized.observe(element);
    return () => {
      resized.disconnect();
      drawn.then((plot) => plot.destroy());
    };
  }, [JSON.stringify(data)]);
  return html`<figure class="card">
    <figcaption>${title}</figcaption>
    <div ref=${box} />
  </figure>`;
}
