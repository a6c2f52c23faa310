// Reads past changes page by page, and finds their writers.

import { ApiError, get } from "../../lib/api.js";
import { isAdmin } from "../../lib/session.js";

/**
 * @typedef {object} ChangeEvent
 * @property {number} first_revision
 * @property {number} revision
 * @property {number | null} time_min_unix_ms
 * @property {number | null} time_max_unix_ms
 * @property {number} puts
 * @property {number} deletes
 * @property {boolean} mass_delete
 * @property {string} [key]
 * @property {string} [prefix]
 */

/** One step reads at most this many pages, which cover about three million changes. */
const PAGES_MAX = 30;
const WRITERS_MAX = 200;

export class ChangeSearch {
  /** @type {ChangeEvent[]} Newest first. */
  events = [];
  /** @type {Map<number | null, { puts: number, deletes: number }>} By start time. */
  periods = new Map();
  periodMs = 1000;
  /** The compacted revision, if a part of the span is compacted. */
  compacted = 0;
  isComplete = false;
  /** @type {string | null} */
  #cursor = null;

  /**
   * @param {import("../../lib/api.js").Query} query
   * @param {AbortSignal} signal
   */
  constructor(query, signal) {
    this.query = query;
    this.signal = signal;
  }

  /**
   * Continues until there are `wanted` events.
   * @param {number} wanted
   * @param {{ pages?: number, onPage?: () => void }} [options]
   */
  async read(wanted, { pages = PAGES_MAX, onPage } = {}) {
    for (; pages > 0 && !this.isComplete && this.events.length < wanted; pages--) {
      const query = { ...this.query, cursor: this.#cursor, limit: Math.min(wanted - this.events.length, 1000) };
      const page = await get("/v1/changes", { query, signal: this.signal, timeoutMs: 30_000 });
      this.events.push(...page.events);
      if (this.query.view === "summary") {
        // A later page repeats a mass delete that it extends.
        const distinct = new Map(this.events.map((event) => [event.revision, event]));
        this.events = [...distinct.values()].sort((a, b) => b.revision - a.revision);
      }
      for (const { start_unix_ms, puts, deletes } of page.periods) {
        const sum = this.periods.get(start_unix_ms) ?? { puts: 0, deletes: 0 };
        this.periods.set(start_unix_ms, { puts: sum.puts + puts, deletes: sum.deletes + deletes });
      }
      [this.#cursor, this.isComplete, this.periodMs] = [page.next_cursor, !page.next_cursor, page.period_ms];
      this.compacted = page.truncated ? page.compacted_revision : 0;
      onPage?.();
    }
    return this;
  }
}

/**
 * Adds the user or address that wrote each event to `writers`, if the caller may read the audit log.
 * @param {ChangeEvent[]} events
 * @param {Map<number, string | null>} writers By revision; null if the audit log has no record.
 * @param {AbortSignal} signal
 */
export async function findWriters(events, writers, signal) {
  const all = new Set(events.flatMap((event) => [event.first_revision, event.revision]));
  const revisions = [...all].filter((revision) => !writers.has(revision)).slice(0, WRITERS_MAX);
  if (!isAdmin() || !revisions.length) return;
  try {
    /** @type {string | null} */
    let cursor = null;
    do {
      const page = await get("/v1/audit/writers", { query: { revisions: revisions.join(), cursor }, signal });
      for (const { revision, user, client } of page.writers) writers.set(revision, user ?? client);
      cursor = page.next_cursor;
    } while (cursor);
    for (const revision of revisions) writers.set(revision, writers.get(revision) ?? null);
  } catch (error) {
    if (!(error instanceof ApiError && [401, 403].includes(error.status))) throw error;
  }
}
