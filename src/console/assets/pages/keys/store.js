// The requests of the Keys page. Every write is conditional, and a write to an existing key keeps its lease.

import { ApiError, get, write } from "../../lib/api.js";
import { bytesOf, keyPath, toBase64, toBytes } from "../../lib/bytes.js";
import { keyOf, pack, unpack } from "./bytestring.js";
import { scopeQuery } from "./scopes.js";

/** @typedef {import("../../lib/api.js").Json} Json */
/** @typedef {import("../../lib/api.js").WriteResult} WriteResult */
/** @typedef {import("./scopes.js").Scope} Scope */
/** @typedef {{ path: string, isFolder: boolean, hasLease: boolean, revision?: number }} Entry A key or a folder. */
/**
 * @typedef {object} Version
 * @property {boolean} exists False for a delete, and before the key was first written.
 * @property {number} revision 0 before the key was first written.
 * @property {number} createRevision
 * @property {number} version
 * @property {string | null} lease
 * @property {Uint8Array} value Empty in a page of the history.
 * @property {number} size
 * @property {number | null} notBefore The earliest possible write time. The store only samples the clock.
 * @property {number | null} notAfter
 */

/** Enough to move the largest value over a slow link. */
const VALUE_TIMEOUT_MS = 30_000;
const REFETCHED_BYTES_MAX = 64 * 1024;

/**
 * @param {Json} json
 * @returns {Version}
 */
function versionOf(json = {}) {
  return {
    exists: json.type === "put",
    revision: json.mod_revision ?? 0,
    createRevision: json.create_revision ?? 0,
    version: json.version ?? 0,
    lease: json.lease_string ?? null,
    value: bytesOf(json, "value") ?? new Uint8Array(),
    size: json.value_bytes ?? 0,
    notBefore: json.time_min_unix_ms ?? null,
    notAfter: json.time_max_unix_ms ?? null,
  };
}

export const ABSENT = versionOf();

/**
 * @param {Json} record
 * @returns {Entry}
 */
export function entryOf(record) {
  return { path: keyOf(record), isFolder: false, hasLease: Boolean(record.lease), revision: record.mod_revision };
}

/**
 * The entries of a prefix, or the keys of a range, that follow `after` in the given order.
 * @param {Scope} scope
 * @param {{ after: string | null, order: "asc" | "desc", limit: number, signal: AbortSignal }} options
 * @returns {Promise<{ entries: Entry[], more: boolean }>}
 */
export async function listEntries(scope, { after, order, limit, signal }) {
  let range;
  if (scope.kind === "prefix") range = { ...scopeQuery(scope), delimiter: "/", after: after && unpack(after) };
  else if (after === null) range = scopeQuery(scope);
  else {
    const rest = order === "asc" ? { ...scope, start: `${after}\0` } : { ...scope, end: after };
    if (rest.start === rest.end) return { entries: [], more: false };
    range = scopeQuery(rest);
  }
  const page = await get("/v1/kv", { query: { ...range, order, limit, keys_only: true }, signal });
  /** @type {string[]} */
  const folders = [...(page.prefixes ?? []).map(toBytes).map(pack), ...(page.prefixes_base64 ?? []).map(atob)];
  /** @type {Entry[]} */
  const entries = [...page.items.map(entryOf), ...folders.map((path) => ({ path, isFolder: true, hasLease: false }))];
  entries.sort((a, b) => (a.path < b.path) === (order === "asc") ? -1 : 1);
  return { entries, more: Boolean(page.next_cursor) };
}

/**
 * The first keys of a scope, and how many it has.
 * @param {Scope} scope
 * @param {number} limit
 * @param {AbortSignal} [signal]
 * @returns {Promise<{ entries: Entry[], count: number, revision: number }>}
 */
export async function firstKeys(scope, limit, signal) {
  const query = { ...scopeQuery(scope), limit, keys_only: true };
  const { items, count, revision } = await get("/v1/kv", { query, signal, timeoutMs: VALUE_TIMEOUT_MS });
  return { entries: items.map(entryOf), count, revision };
}

/**
 * A page of a key's history, newest first.
 * @param {string} key
 * @param {{ limit: number, revision?: number | null, keys_only?: boolean }} options
 * @param {AbortSignal} [signal]
 * @returns {Promise<{ versions: Version[], next: number | null, older: string, compacted: number }>}
 */
export async function readHistory(key, options, signal) {
  const page = await get("/v1/history", {
    query: { key: unpack(key), ...options },
    signal,
    timeoutMs: VALUE_TIMEOUT_MS,
  });
  const versions = page.versions.map((/** @type {Json} */ json) => versionOf(json));
  return { versions, next: page.next_revision, older: page.older, compacted: page.compacted_revision };
}

/**
 * The current version of a key. Uses `/v1/history`, which takes the key in the query: browsers normalize URL paths.
 * @param {string} key
 * @param {AbortSignal} [signal]
 * @param {Version | null} [known] A large value is not fetched again while this version is current.
 */
export async function readKey(key, signal, known) {
  if (known && known.size > REFETCHED_BYTES_MAX) {
    const { versions } = await readHistory(key, { limit: 1, keys_only: true }, signal);
    if (versions[0]?.revision === known.revision) return known;
  }
  return (await readHistory(key, { limit: 1 }, signal)).versions[0] ?? ABSENT;
}

/**
 * The version of a key that was in effect at a revision.
 * @param {string} key
 * @param {number} revision
 * @param {AbortSignal} [signal]
 */
export async function readVersion(key, revision, signal) {
  if (revision === 0) return ABSENT;
  try {
    return (await readHistory(key, { limit: 1, revision }, signal)).versions[0] ?? ABSENT;
  } catch (error) {
    if (!(error instanceof ApiError) || error.code !== "revision_compacted") throw error;
    // Compaction keeps the version that is in effect at the compacted revision, however old it is.
    const { compacted } = await readHistory(key, { limit: 1, keys_only: true }, signal);
    const [oldest] = (await readHistory(key, { limit: 1, revision: compacted }, signal)).versions;
    if (oldest && oldest.revision <= revision) return oldest;
    throw error;
  }
}

/**
 * Whether the key can't be sent in a URL path. Browsers resolve `.` and `..` even when they are percent-encoded.
 * @param {string} key
 */
export function hasNoUrl(key) {
  return key === "." || key === "..";
}

/**
 * Whether a write changed nothing because its condition did not hold.
 * @param {WriteResult} result
 */
export function isConflict(result) {
  return (result.outcome === "rejected" && result.status === 412) || result.data?.succeeded === false;
}

/**
 * @param {Json} compare
 * @param {Json} operation
 */
function transact(compare, operation) {
  const json = { compare: compare ? [compare] : [], success: [operation] };
  return write("POST", "/v1/txn", { json, idempotent: true, timeoutMs: VALUE_TIMEOUT_MS });
}

/**
 * @param {string} key
 * @param {Version} base
 */
function isStillAt(key, base) {
  return { key_base64: btoa(key), target: "mod_revision", op: "==", value: base.exists ? base.revision : 0 };
}

/**
 * Writes a key if it is still at `base`.
 * @param {string} key
 * @param {Uint8Array} value
 * @param {Version} base
 * @param {string} [ttl] Only for a new key.
 */
export function putKey(key, value, base, ttl) {
  // A plain put would detach the lease, and naming the lease in it is refused if another user owns it.
  if (base.lease !== null || hasNoUrl(key)) {
    const put = { key_base64: btoa(key), value_base64: toBase64(value), keep_lease: base.lease !== null };
    return transact(isStillAt(key, base), { put });
  }
  /** @type {Record<string, string>} */
  const headers = base.exists ? { "If-Match": `"${base.revision}"` } : { "If-None-Match": "*" };
  const options = { body: value, headers, query: { ttl: ttl || null }, idempotent: true, timeoutMs: VALUE_TIMEOUT_MS };
  return write("PUT", keyPath(unpack(key)), options);
}

/**
 * Deletes a key if it is still at `base`.
 * @param {string} key
 * @param {Version} base
 */
export function deleteKey(key, base) {
  return transact(isStillAt(key, base), { delete: { key_base64: btoa(key) } });
}

/**
 * Deletes the keys of a scope, unless one of them was created after `revision`.
 * @param {Scope} scope
 * @param {number | null} revision Null to delete new keys too.
 */
export function deleteScope({ start, end }, revision) {
  const range = { start_base64: btoa(start), end_base64: btoa(end) };
  const compare = revision !== null && { ...range, target: "create_revision", op: "<=", value: revision };
  return transact(compare, { delete: range });
}
