// @ts-check
// A node's contention. Values that the node does not report are omitted.

import { bitRate } from "../../server/model.js";
import { html, number } from "../../ui/kit.js";
import { percentOf } from "./share.js";

/** The node list shows pressures from this percentage on. Any busy host has a little. */
const PRESSURE_SHOWN_MIN = 5;
/** The node list shows the uplink's use from this percentage on. */
const UPLINK_SHOWN_MIN = 70;

/** @param {number | undefined} millicores */
const cores = (millicores) => (millicores === undefined ? "" : `${(millicores / 1000).toFixed(2)} cores`);

/** @param {number | undefined} value */
const percent = (value) => (value === undefined ? "" : `${Math.round(value)} %`);

/**
 * The CPU wait, and below it the other resources that are noticeably short.
 * @param {Api.Node} node
 */
export function ContentionCell({ usage }) {
  const own = usage?.contention ?? {};
  const busier = Math.max(number(own.uplinkRxBytesPerSecond), number(own.uplinkTxBytesPerSecond));
  /** @type {[string, number, number][]} */
  const others = [
    ["Memory pressure", number(own.memoryPressurePercent), PRESSURE_SHOWN_MIN],
    ["I/O pressure", number(own.ioPressurePercent), PRESSURE_SHOWN_MIN],
    ["Uplink", percentOf(busier, own.uplinkBytesPerSecond), UPLINK_SHOWN_MIN],
  ];
  const notes = others
    .filter(([, value, min]) => value >= min)
    .map(([label, value]) => html`<small class="below">${label} ${percent(value)}</small>`);
  return html`${cores(own.cpuWaitMillicores)}${notes}`;
}

/**
 * All values, for the node's details.
 * @param {Api.Node} node
 */
export function contentionFacts({ usage }) {
  const own = usage?.contention ?? {};
  const speed = own.uplinkBytesPerSecond ? ` of ${bitRate(8 * number(own.uplinkBytesPerSecond))}` : "";
  /** @param {string | number | undefined} bytes */
  const traffic = (bytes) => (bytes === undefined ? "" : bitRate(8 * number(bytes)) + speed);
  return {
    "CPU wait": cores(own.cpuWaitMillicores),
    "Memory pressure": percent(own.memoryPressurePercent),
    "I/O pressure": percent(own.ioPressurePercent),
    "Uplink in": traffic(own.uplinkRxBytesPerSecond),
    "Uplink out": traffic(own.uplinkTxBytesPerSecond),
  };
}
