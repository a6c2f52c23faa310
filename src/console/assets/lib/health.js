// The one poll of status, members and alarms, shared by the header and the pages.

import { ApiError, get } from "./api.js";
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
  /** @param {string} path A node that is starting has a status, but may know no members yet. */
  const optional = (path) =>
    get(path, options).catch((error) => {
      if (error instanceof ApiError) return null;
      throw error;
    });
  const [status, cluster, alarms] = await Promise.all([
    get("/v1/status", options),
    optional("/v1/cluster"),
    optional("/v1/alarms"),
  ]);
  return { status, cluster, alarms };
}

export const health = poll(load, { signal: new AbortController().signal, intervalMs: 2000 });
