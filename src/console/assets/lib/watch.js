// A watch that resumes after its last revision when the stream ends, so that no change is lost or repeated.

import { ApiError, lines } from "./api.js";
import { sleep } from "./poll.js";

/** @typedef {"connecting" | "live" | "no_leader" | "reconnecting" | "failed"} WatchState */
/**
 * @typedef {object} WatchHandlers
 * @property {AbortSignal} signal
 * @property {(events: import("./api.js").Json[], revision: number) => void} onChanges
 * @property {(revision: number) => void} [onProgress] All changes up to this revision have been delivered.
 * @property {(state: WatchState, error?: unknown) => void} [onState]
 * @property {(revision: number) => void} [onCompacted] The watch has ended. List the keys again, then start another.
 */

/** Three of the node's progress intervals. */
const IDLE_MS = 30_000;
const BACKOFF_MS = [250, 500, 1000, 2000, 5000];

/**
 * Resolves when the watch has ended for good.
 * @param {import("./api.js").Query} query The parameters of `GET /v1/watch`.
 * @param {WatchHandlers} handlers
 */
export async function watch(query, { signal, onChanges, onProgress, onState, onCompacted }) {
  let from = Number(query.from_revision) || null;
  let failures = 0;
  onState?.("connecting");
  while (!signal.aborted) {
    try {
      const options = { query: { ...query, from_revision: from }, signal, idleMs: IDLE_MS };
      for await (const message of lines("/v1/watch", options)) {
        if (signal.aborted) return;
        if (message.event === "compacted") return onCompacted?.(message.revision);
        from = Math.max(from ?? 0, message.revision + 1);
        if (message.event === "end") break;
        failures = 0;
        if (message.event === "progress") onProgress?.(message.revision);
        onState?.(message.event === "progress" && message.leader === null ? "no_leader" : "live");
        if (message.event === "changes") onChanges(message.events, message.revision);
      }
      onState?.("reconnecting");
    } catch (error) {
      if (signal.aborted) return;
      if (error instanceof ApiError && error.code === "revision_compacted") return onCompacted?.(from ?? 0);
      const isTransient = error instanceof ApiError && ([0, 401, 429].includes(error.status) || error.status >= 500);
      onState?.(isTransient ? "reconnecting" : "failed", error);
      if (!isTransient) return;
    }
    await sleep(BACKOFF_MS[Math.min(failures++, BACKOFF_MS.length - 1)], signal);
  }
}
