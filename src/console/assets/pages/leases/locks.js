// Locks and elections: who holds each, for how much longer, and who waits.

import { get } from "../../lib/api.js";
import { bytesOf, show } from "../../lib/bytes.js";
import { h } from "../../lib/dom.js";
import { count, size } from "../../lib/format.js";
import { href, navigate } from "../../lib/router.js";
import { badge, button } from "../../ui/controls.js";
import { input } from "../../ui/forms.js";
import { card, table } from "../../ui/layout.js";
import { empty, live } from "../../ui/states.js";
import { keyLink, keyOf, parseKey, unpack } from "../keys/bytestring.js";
import { readableScopes } from "../keys/scopes.js";
import { countdown } from "./countdown.js";
import { leaseAnchor, POLL_MS } from "./leases.js";

/** @typedef {import("../../lib/api.js").Json} Json */
/** @typedef {{ scope: number, cursor: string | null }} Position */

const PAGE = 100;
/** A response may be empty and still have a cursor. This bounds the work of one poll. */
const REQUESTS_MAX = 8;
const WAITERS_LISTED = 3;

/**
 * @param {string[]} prefixes
 * @param {Position} from
 * @param {AbortSignal} signal
 */
async function readLocks(prefixes, { scope, cursor }, signal) {
  /** @type {Json[]} */
  const locks = [];
  for (let requests = 0; requests < REQUESTS_MAX && scope < prefixes.length && locks.length < PAGE; requests++) {
    const page = await get("/v1/locks", { query: { prefix: unpack(prefixes[scope]), limit: PAGE, cursor }, signal });
    locks.push(...page.locks.map((/** @type {Json} */ lock) => ({ ...lock, readAt: Date.now() })));
    cursor = page.next_cursor ?? null;
    if (cursor === null) scope++;
  }
  return { locks, next: scope < prefixes.length ? { scope, cursor } : null };
}

/** @param {Json} lock */
function nameCell(lock) {
  const name = h("a.mono.wrap", { href: keyLink(keyOf(lock.holder)) }, show(bytesOf(lock, "name") ?? ""));
  return h("span.row", name, lock.holder.value_bytes > 0 && badge("Election", "info"));
}

/** @param {Json} lock */
function holderCell({ holder }) {
  const value = bytesOf(holder, "value");
  const published = holder.value_bytes > 0 && (value ? show(value) : `A value of ${size(holder.value_bytes)}`);
  return [leaseAnchor(holder.lease_string), published && h("div.muted.small.wrap", published)];
}

/** @param {Json} lock */
function waitersCell({ waiters, waiter_count: total }) {
  if (total === 0) return h("span.muted", "None");
  const first = waiters.slice(0, WAITERS_LISTED).map((/** @type {Json} */ claim) =>
    h("div", leaseAnchor(claim.lease_string))
  );
  return [first, total > first.length && h("div.muted.small", `and ${count(total - first.length)} more`)];
}

/** @param {string} text */
function filterForm(text) {
  const box = input({ type: "search", value: text, placeholder: "Name begins with", "aria-label": "Name begins with" });
  const onsubmit = (/** @type {Event} */ event) => {
    event.preventDefault();
    navigate(href(["leases", "locks"], { prefix: box.value || null }));
  };
  return h("form.lock-filter", { onsubmit }, box, button("Filter", { type: "submit" }));
}

/**
 * @param {URLSearchParams} query
 * @param {AbortSignal} signal
 */
export function lockList(query, signal) {
  const text = query.get("prefix") ?? "";
  const wanted = parseKey(text);
  const prefixes = readableScopes().filter(({ kind }) => kind === "prefix")
    .flatMap(({ start }) => wanted.startsWith(start) ? [wanted] : start.startsWith(wanted) ? [start] : []);
  const from = { scope: Math.max(parseInt(query.get("scope") ?? "") || 0, 0), cursor: query.get("cursor") };
  /** @type {(label: string, position?: Position) => HTMLElement} */
  const link = (label, position) =>
    h("a.button", { href: href(["leases", "locks"], { prefix: text || null, ...position }) }, label);
  const view = live((signal) => readLocks(prefixes, from, signal), ({ locks, next }) => {
    const none = next
      ? empty("No locks so far", "Not all keys have been examined. Go to the next page, or filter by name.", {
        icon: "lock",
      })
      : empty("No locks are held", "Locks and elections under the prefixes that you may read appear here.", {
        icon: "lock",
      });
    const list = table({
      label: "Locks",
      rows: locks,
      empty: none,
      columns: [
        { title: "Name", cell: nameCell },
        { title: "Holder's lease", cell: holderCell },
        {
          title: "Time left",
          cell: ({ holder, readAt }) => countdown(holder.remaining_seconds, holder.ttl_seconds, readAt),
        },
        { title: "Fencing token", cell: ({ holder }) => holder.fencing_token },
        { title: "Waiting", cell: waitersCell },
      ],
    });
    const links = [(from.scope > 0 || from.cursor !== null) && link("First page"), next && link("Next page", next)];
    return [card({ flush: true }, list), links.some(Boolean) && h("div.row", links)];
  }, { signal, intervalMs: POLL_MS });
  return { ...view, element: h("div.stack", filterForm(text), view.element) };
}
