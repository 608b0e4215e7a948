// @ts-check
// The fields of a replica policy, and the state of a domain's replica.

import { duration } from "../../format.js";
import { short } from "../../ui/kit.js";
import { Row } from "./forms.js";
import { PERIODS, Quantity, readPeriod, readQuantity, THROUGHPUT } from "./quantity.js";

/** @param {Api.ReplicaPolicy} policy */
export function ReplicaFields({ interval, maxAge, bytesPerSecond }) {
  const period = { units: PERIODS, unit: "minutes" };
  const rate = { units: THROUGHPUT, unit: "MiB/s", placeholder: "Unlimited" };
  return Row(
    Quantity({ label: "Replicate every", name: "replicaEvery", value: interval, placeholder: "No replica", ...period }),
    Quantity({ label: "Oldest usable replica", name: "replicaAge", value: maxAge, placeholder: "Default", ...period }),
    Quantity({ label: "Replication speed", name: "replicaRate", value: bytesPerSecond, ...rate }),
  );
}

/**
 * @param {import("../../ui/kit.js").FormValues} form
 * @returns {Api.ReplicaPolicy}
 */
export function readReplica(form) {
  const interval = readPeriod(form, "replicaEvery");
  if (!interval) return {};
  return { interval, maxAge: readPeriod(form, "replicaAge"), bytesPerSecond: readQuantity(form, "replicaRate") };
}

/** @param {Api.ReplicaStatus} replica */
export function describeReplica({ node, previousNode, ready, ageSeconds, error }) {
  const parts = [
    ready ? "Ready" : "Not ready",
    node && (previousNode ? `moving from ${short(previousNode)} to ${short(node)}` : `on ${short(node)}`),
    ageSeconds !== undefined && `${duration(Math.max(1, ageSeconds))} old`,
    error,
  ];
  return parts.filter(Boolean).join(", ");
}
