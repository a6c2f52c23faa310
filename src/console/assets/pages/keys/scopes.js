// The parts of the key space that the user may read, and why a part is read-only.

import { prefixEnd } from "../../lib/bytes.js";
import { canReadPrefix, canWrite, canWritePrefix, session } from "../../lib/session.js";
import { pack, showKey, unpack } from "./bytestring.js";

/** @typedef {{ kind: "prefix" | "key" | "range", start: string, end: string }} Scope An empty `end` is unbounded. */

/**
 * @param {string} prefix
 * @returns {Scope}
 */
export function prefixScope(prefix) {
  return { kind: "prefix", start: prefix, end: pack(prefixEnd(unpack(prefix)) ?? new Uint8Array()) };
}

/**
 * @param {Scope} scope
 * @param {string} key
 */
export function contains(scope, key) {
  return key >= scope.start && (scope.end === "" || key < scope.end);
}

/**
 * The keys that are in both scopes; null if there are none.
 * @param {Scope} a
 * @param {Scope} b
 * @returns {Scope | null}
 */
export function intersect(a, b) {
  const start = a.start > b.start ? a.start : b.start;
  const end = a.end === "" || (b.end !== "" && b.end < a.end) ? b.end : a.end;
  if (end !== "" && start >= end) return null;
  return [a, b].find((scope) => scope.start === start && scope.end === end) ?? { kind: "range", start, end };
}

/**
 * The parameters that select a scope in a listing or a watch.
 * @param {Scope} scope
 */
export function scopeQuery({ kind, start, end }) {
  return kind === "prefix" ? { prefix: unpack(start) } : { start: unpack(start), end: unpack(end) };
}

/** @param {Scope} scope */
export function scopeLabel({ kind, start, end }) {
  if (kind === "range") return `${showKey(start)} … ${showKey(end)}`;
  return kind === "prefix" && !start.endsWith("/") ? `${showKey(start)}…` : showKey(start);
}

/**
 * The user's read permissions in order, without those that another one covers.
 * @returns {Scope[]}
 */
export function readableScopes() {
  if (canReadPrefix("")) return [prefixScope("")];
  const grants = (session.grants ?? []).filter(({ right }) => right === "read" || right === "admin");
  const scopes = grants.map((grant) => {
    const [start, end] = [pack(grant.start), grant.end ? pack(grant.end) : ""];
    return /** @type {Scope} */ ({
      kind: grant.isPrefix ? "prefix" : end === `${start}\0` ? "key" : "range",
      start,
      end,
    });
  });
  /** @type {Scope[]} */
  let kept = [];
  for (const scope of scopes) {
    if (kept.some((outer) => intersect(scope, outer) === scope)) continue;
    kept = [...kept.filter((inner) => intersect(inner, scope) !== inner), scope];
  }
  kept.sort((a, b) => a.start < b.start ? -1 : 1);
  // In a partial overlap, at least one scope is a range. Trim the range, so that no key is in the tree twice.
  kept.slice(1).forEach((next, at) => {
    if (!intersect(kept[at], next)) return;
    if (kept[at].kind === "range") kept[at].end = next.start;
    else next.start = kept[at].end;
  });
  return kept.filter(({ start, end }) => end === "" || start < end);
}

/** @param {(mirror: string) => boolean} matches */
function mirrorReason(matches) {
  const mirror = session.mirrored.map(pack).find(matches);
  if (mirror === undefined) return null;
  return `${mirror ? showKey(mirror) : "This store"} is a mirror of another cluster. Change its keys there.`;
}

/**
 * Why the user can't write this key; null if they can.
 * @param {string} key
 */
export function whyReadOnly(key) {
  if (!canWrite(unpack(key))) return "You do not have the write permission on this key.";
  return mirrorReason((mirror) => key.startsWith(mirror));
}

/**
 * Why the user can't write every key under this prefix; null if they can.
 * @param {string} prefix
 */
export function whyPrefixReadOnly(prefix) {
  if (!canWritePrefix(unpack(prefix))) return "You do not have the write permission on all of this prefix.";
  return mirrorReason((mirror) => prefix.startsWith(mirror) || mirror.startsWith(prefix));
}

/**
 * Whether the user can write any key under this prefix.
 * @param {string} prefix
 */
export function canCreateUnder(prefix) {
  if (mirrorReason((mirror) => prefix.startsWith(mirror))) return false;
  return canWritePrefix(unpack(prefix)) ||
    (session.grants ?? []).some(({ right, start, end }) =>
      (right === "write" || right === "admin") &&
      intersect(prefixScope(prefix), { kind: "range", start: pack(start), end: end ? pack(end) : "" }) !== null
    );
}
