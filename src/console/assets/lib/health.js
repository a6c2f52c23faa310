// Polls status, members and alarms. The header and all pages share this poller.

import { get } from "./api.js";
import { poll } from "./poll.js";

/** @typedef {import("./types.js").Health} Health */

const TIMEOUT_MS = 2000;

/** @type {(value?: unknown) => void} */
let start;
const started = new Promise((resolve) => start = resolve);

/** Lets the poll begin. Requests before the sign-in would fill the audit log with denials. */
export const startHealth = () => start();

/**
 * @param {AbortSignal} signal
 * @returns {Promise<Health>}
 */
async function load(signal) {
  await started;
  const options = { signal, timeoutMs: TIMEOUT_MS };
  const paths = ["/v1/status", "/v1/cluster", "/v1/alarms"];
  const results = await Promise.allSettled(paths.map((path) => get(path, options)));
  const [status, cluster, alarms] = results.map((result) => result.status === "fulfilled" ? result.value : null);
  if (results[0].status === "rejected") throw results[0].reason;
  // A starting node may know no members yet. On a ready node the failure is real: throw, so the data is marked stale.
  if (results[1].status === "rejected" && status.ready) throw results[1].reason;
  return { status, cluster, alarms };
}

export const health = poll(load, { signal: new AbortController().signal, intervalMs: 2000 });
