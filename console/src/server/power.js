// @ts-check
// Starting, stopping and restarting a server.

import { api, Button, confirmLoss, html, Menu, openForm } from "../ui/kit.js";
import { track } from "./activity.js";
import { can, isAtRest, isOutOfService, serverName } from "./model.js";

const UNSAVED = "Data that has not been written to disk will be lost, as in a power cut.";

/** @param {Api.Domain} domain */
export const StartButton = (domain) =>
  Button({
    label: "Start",
    icon: "power",
    tone: "primary",
    run: async () => track(await api("StartDomain", { name: domain.name }), `${serverName(domain)} is running.`),
  });

/** @param {Api.Domain} domain */
export function Power(domain) {
  if (isOutOfService(domain)) return null;
  if (isAtRest(domain)) return can(domain, "StartDomain") && StartButton(domain);
  const { name } = domain;
  const id = serverName(domain);
  /** @param {boolean} force */
  const restart = (force) => async () => track(await api("RestartDomain", { name, force }), `${id} was restarted.`);
  /** @param {boolean} force */
  const stop = (force) => async () => track(await api("StopDomain", { name, force }), `${id} is stopped.`);
  /** @type {(label: string, text: string, run: () => Promise<void>) => import("../ui/kit.js").MenuItem} */
  const orderly = (label, text, run) => ({
    label,
    run: () => openForm({ title: `${label} ${id}`, confirm: label, body: html`<p>${text}</p>`, run }),
  });
  /** @type {(label: string, run: () => Promise<void>) => import("../ui/kit.js").MenuItem} */
  const forced = (label, run) => ({
    label,
    danger: true,
    run: () => confirmLoss({ title: `${label} ${id}`, confirm: label, loses: UNSAVED, run }),
  });
  const signal = "The operating system is asked to shut down, and is powered off if that takes more than a minute.";
  return Menu({
    label: "Power",
    icon: "power",
    items: [
      can(domain, "RestartDomain") && orderly("Reboot", `${signal} Then the server starts again.`, restart(false)),
      can(domain, "StopDomain") && orderly("Shut down", signal, stop(false)),
      can(domain, "RestartDomain") && forced("Hard reset", restart(true)),
      can(domain, "StopDomain") && forced("Power off", stop(true)),
    ],
  });
}
