// The signed-in user and their permissions. The checks here only hide controls; the server enforces permissions.

import { ApiError, get } from "./api.js";
import { bytesOf, compare, concat, prefixEnd, startsWith, toBytes } from "./bytes.js";
import { authorization, keepToken } from "./credentials.js";

/** @typedef {import("./bytes.js").Bytes} Bytes */
/** @typedef {"read" | "write" | "watch" | "lock" | "admin"} Right */
/** @typedef {{ right: Right, start: Uint8Array, end: Uint8Array | null, isPrefix: boolean }} Grant */

export const session = {
  /** Whether authentication is enabled. */
  enabled: false,
  user: /** @type {string | null} */ (null),
  roles: /** @type {string[]} */ ([]),
  /** Null while the permissions are unknown, as they are without a quorum. */
  grants: /** @type {Grant[] | null} */ (null),
  /** The prefixes that a mirror writes, and that are read-only here. */
  mirrored: /** @type {Uint8Array[]} */ ([]),
  valueBytesMax: /** @type {number | null} */ (null),
};

/** Fires "change" when `session` has changed, and "authenticated" or "unauthenticated" after each check. */
export const sessionEvents = new EventTarget();

const EMPTY = new Uint8Array();
const TIMEOUT_MS = 5000;

/** @type {string | null} The credentials that `session` describes. */
let acceptedHeader = null;

/** @type {Record<Right, Right[]>} */
const IMPLIED_BY = {
  admin: ["admin"],
  read: ["admin", "read"],
  write: ["admin", "write"],
  watch: ["admin", "read", "watch"],
  lock: ["admin", "write", "lock"],
};

/**
 * @param {{ right: Right }} entry An element of a role's `rights` or `ranges`.
 * @returns {Grant}
 */
function grantOf(entry) {
  const [prefix, key, start, end] = ["prefix", "key", "start", "end"].map((name) => bytesOf(entry, name));
  const { right } = entry;
  if (prefix) return { right, start: prefix, end: prefixEnd(prefix), isPrefix: true };
  if (key) return { right, start: key, end: concat(key, "\0"), isPrefix: false };
  return { right, start: start ?? EMPTY, end: end?.length ? end : null, isPrefix: false };
}

/** @param {Partial<typeof session>} changes */
function change(changes) {
  const before = JSON.stringify(session);
  Object.assign(session, changes);
  if (JSON.stringify(session) !== before) sessionEvents.dispatchEvent(new Event("change"));
}

/**
 * Asks the node who the caller is. Throws an {@link ApiError} with status 401 if it does not accept the credentials.
 * @param {string | null} header The value of `Authorization`.
 * @returns {Promise<Partial<typeof session> | null>} Null if they are valid, but there is no quorum to read
 *   permissions.
 */
export async function identify(header) {
  const options = { authorization: header, timeoutMs: TIMEOUT_MS };
  try {
    const reply = await get("/v1/auth/permissions", options);
    const { enabled, user, roles, rights, ranges = [], mirrored = [] } = reply;
    return {
      enabled,
      user,
      roles,
      grants: [...rights, ...ranges].map(grantOf),
      mirrored: mirrored.map((/** @type {object} */ entry) => bytesOf(entry, "prefix") ?? EMPTY),
      valueBytesMax: reply.value_bytes_max ?? null,
    };
  } catch (error) {
    if (!(error instanceof ApiError) || error.status < 500) throw error;
    // Check the credentials with a request that needs no quorum, so that the Cluster page works during an outage.
    await get("/v1/status", options);
    return null;
  }
}

/** Reads the user and the permissions again. Returns false if the user must sign in. */
export async function refreshSession() {
  const header = authorization();
  try {
    const identity = await identify(header);
    if (header !== authorization()) return true;
    // New credentials may be another user's.
    const unknown = header === acceptedHeader ? {} : { enabled: header !== null, user: null, roles: [], grants: null };
    acceptedHeader = header;
    change(identity ?? unknown);
    sessionEvents.dispatchEvent(new Event("authenticated"));
    return true;
  } catch (error) {
    if (!(error instanceof ApiError) || error.status !== 401) throw error;
    if (header !== authorization()) return true;
    sessionEvents.dispatchEvent(new Event("unauthenticated"));
    return false;
  }
}

/**
 * Stores the token as this tab's credentials, and reloads the user and permissions.
 * @param {string} token
 * @param {import("./credentials.js").TokenDetails} [details]
 */
export async function useToken(token, details = {}) {
  keepToken(token, details);
  await refreshSession();
}

/**
 * Whether the user has the permission on every key from `start` to before `end`.
 * @param {Right} right
 * @param {Bytes} start
 * @param {Bytes | null} end Null for no end.
 */
export function can(right, start, end) {
  if (!session.enabled || session.grants === null || session.roles.includes("admin")) return true;
  const grants = session.grants.filter((grant) => IMPLIED_BY[right].includes(grant.right));
  let from = toBytes(start);
  for (const grant of grants.sort((a, b) => compare(a.start, b.start))) {
    if (compare(grant.start, from) > 0) break;
    if (grant.end === null) return true;
    if (compare(grant.end, from) > 0) from = grant.end;
    if (end !== null && compare(from, end) >= 0) return true;
  }
  return false;
}

/** Whether the user may administer the cluster. */
export function isAdmin() {
  return can("admin", EMPTY, null);
}

/** @param {Bytes} key */
export const canRead = (key) => can("read", key, concat(key, "\0"));
/** @param {Bytes} key */
export const canWrite = (key) => can("write", key, concat(key, "\0"));
/** @param {Bytes} prefix */
export const canReadPrefix = (prefix) => can("read", prefix, prefixEnd(prefix));
/** @param {Bytes} prefix */
export const canWritePrefix = (prefix) => can("write", prefix, prefixEnd(prefix));
/** @param {Bytes} prefix */
export const canWatchPrefix = (prefix) => can("watch", prefix, prefixEnd(prefix));

/**
 * The outermost prefixes that the user may list, in order.
 * @returns {Uint8Array[]}
 */
export function readablePrefixes() {
  if (canReadPrefix(EMPTY)) return [EMPTY];
  const prefixes = (session.grants ?? []).filter((grant) => grant.isPrefix && IMPLIED_BY.read.includes(grant.right))
    .map((grant) => grant.start).sort(compare);
  return prefixes.filter((prefix, index) => !prefixes.slice(0, index).some((outer) => startsWith(prefix, outer)));
}
