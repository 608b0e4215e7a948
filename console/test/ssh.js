// @ts-check
// Reaches a guest over the lab's network, as its owner would.

import { execFile } from "node:child_process";
import { once } from "node:events";
import { existsSync, readFileSync, writeFileSync } from "node:fs";
import { connect } from "node:net";
import { resolve } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";

/** @typedef {{ user: string, address: string, key?: string, password?: string }} Login `key` is a file. */

const run = promisify(execFile);

const OPTIONS = [
  // This includes the wait for the banner, which is slow in an emulated guest.
  "ConnectTimeout=60",
  "IdentitiesOnly=yes",
  "KexAlgorithms=curve25519-sha256",
  "LogLevel=ERROR",
  "NumberOfPasswordPrompts=1",
  // The host key is generated at the first boot, so it cannot be verified.
  "StrictHostKeyChecking=no",
  "UserKnownHostsFile=/dev/null",
].map((option) => `-o${option}`);

/**
 * The public half of the key in this file, which is generated if it does not exist.
 * @param {string} file
 */
export async function publicKey(file) {
  if (!existsSync(file)) await run("ssh-keygen", ["-q", "-t", "ed25519", "-N", "", "-C", file, "-f", file]);
  return readFileSync(`${file}.pub`, "utf8");
}

/**
 * Runs a shell command in the guest, and returns its output.
 * @param {Login} login
 * @param {string} command
 */
export async function ssh({ user, address, key, password }, command) {
  const method = key ? ["-oBatchMode=yes", "-i", key] : ["-oPreferredAuthentications=password"];
  const askpass = resolve("askpass");
  if (!key) writeFileSync(askpass, '#!/bin/sh\nprintf "%s\\n" "$PASSWORD"\n', { mode: 0o700 });
  const env = { ...process.env, PASSWORD: password, SSH_ASKPASS: askpass, SSH_ASKPASS_REQUIRE: "force" };
  const words = ["-n", "-F", "none", ...OPTIONS, ...method, "-l", user, address, "--", command];
  return (await run("ssh", words, { env, timeout: 180_000 })).stdout.trim();
}

/**
 * Whether the guest accepts a connection to its SSH port within five seconds.
 * @param {Login} login
 */
export async function isReachable({ address }) {
  const socket = connect(22, address);
  try {
    await once(socket, "connect", { signal: AbortSignal.timeout(5000) });
    return true;
  } catch {
    return false;
  } finally {
    socket.destroy();
  }
}

/**
 * Repeats an attempt until it succeeds. After the timeout, its last error is thrown.
 * @template T
 * @param {number} timeout
 * @param {() => Promise<T>} attempt
 */
export async function eventually(timeout, attempt) {
  for (const deadline = Date.now() + timeout; ; await sleep(3000)) {
    try {
      return await attempt();
    } catch (error) {
      if (Date.now() > deadline) throw error;
    }
  }
}
