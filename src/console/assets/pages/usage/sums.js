// Reads the pages of `GET /v1/usage`, and adds them up.

import { get } from "../../lib/api.js";
import { bytesOf, compare, show } from "../../lib/bytes.js";

/** @typedef {{ count: number, bytes: number, deletes: number }} Sum */
/** @typedef {Sum & { name: Uint8Array, isKey: boolean }} Group */

/** The most groups that are carried from one page to the next. */
const GROUPS_MAX = 5000;

/**
 * @param {Sum} sum
 * @param {Sum} more
 */
function add(sum, more) {
  sum.count += more.count;
  sum.bytes += more.bytes;
  sum.deletes += more.deletes;
}

/** A count in progress. After an error, it can continue with the page that failed. */
export class UsageCount {
  /** @type {Group[]} Largest first. */
  groups = [];
  total = { count: 0, bytes: 0, deletes: 0 };
  isApproximate = false;
  isCompacted = false;
  /** @type {number | null} */
  sinceUnixMs = null;
  /** @type {string | null} */
  cursor = null;

  /**
   * @param {Uint8Array[]} prefixes In ascending order. None contains another.
   * @param {{ by: "bytes" | "writes", depth: string, window?: string }} query
   */
  constructor(prefixes, query) {
    this.remaining = [...prefixes];
    this.query = query;
    this.countsWrites = query.by === "writes";
  }

  get isDone() {
    return !this.remaining.length;
  }

  /** @param {Sum} sum */
  weight(sum) {
    return this.countsWrites ? sum.count : sum.bytes;
  }

  /** @param {AbortSignal} signal */
  async readPage(signal) {
    const query = { ...this.query, prefix: this.remaining[0], cursor: this.cursor };
    const page = await get("/v1/usage", { query, signal, timeoutMs: 30_000 });
    const byName = new Map(this.groups.map((group) => [show(group.name), group]));
    for (const found of page.groups) {
      const name = bytesOf(found, "name") ?? new Uint8Array();
      const group = byName.get(show(name)) ?? { name, isKey: found.is_key, count: 0, bytes: 0, deletes: 0 };
      add(group, found);
      byName.set(show(name), group);
    }
    const groups = [...byName.values()].sort((a, b) => compare(a.name, b.name));
    // The last group in key order may continue on the next page, however small it is so far.
    const last = groups.at(-1);
    groups.sort((a, b) => this.weight(b) - this.weight(a));
    this.groups = groups.filter((group, rank) => rank < GROUPS_MAX || group === last);
    add(this.total, page.total);
    this.isApproximate ||= page.approximate && Boolean(this.cursor ?? page.next_cursor);
    this.isApproximate ||= this.countsWrites && groups.length > GROUPS_MAX;
    this.isCompacted ||= page.compacted;
    this.sinceUnixMs = page.since_unix_ms;
    this.cursor = page.next_cursor;
    if (!this.cursor) this.remaining.shift();
  }
}
