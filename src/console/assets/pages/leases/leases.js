// The list of leases, one lease with its keys, and revocation.

import { ApiError, get, write } from "../../lib/api.js";
import { toBytes } from "../../lib/bytes.js";
import { h } from "../../lib/dom.js";
import { messageOf } from "../../lib/errors.js";
import { count, duration, plural, sentence } from "../../lib/format.js";
import { href } from "../../lib/router.js";
import { canWrite, isAdmin } from "../../lib/session.js";
import { button } from "../../ui/controls.js";
import { formDialog } from "../../ui/dialog.js";
import { card, facts, table } from "../../ui/layout.js";
import { empty, live } from "../../ui/states.js";
import { toast } from "../../ui/toast.js";
import { keyLink, pack, showKey, unpack } from "../keys/bytestring.js";
import { countdown } from "./countdown.js";

/** @typedef {import("../../lib/api.js").Json} Json */

export const POLL_MS = 3000;
const PAGE = 100;
const LISTED_KEYS_MAX = 200;
const SAMPLE_KEYS = 6;

/**
 * @param {Json} lease
 * @returns {string[]}
 */
function keysOf(lease) {
  return [...lease.keys.map(toBytes).map(pack), ...(lease.keys_base64 ?? []).map(atob)].sort();
}

/** @param {string} key */
function keyAnchor(key) {
  return h("a.mono.wrap", { href: keyLink(key) }, showKey(key));
}

/** @param {string} id */
export function leaseAnchor(id) {
  return h("a.mono", { href: href(["leases"], { id }) }, id);
}

/**
 * @param {string} id
 * @param {() => unknown} onDone
 */
async function confirmRevoke(id, onDone) {
  let lease;
  try {
    lease = await get(`/v1/leases/${id}`);
  } catch (error) {
    return toast("The lease could not be read", { tone: "bad", detail: sentence(messageOf(error)) });
  }
  const keys = keysOf(lease);
  const amount = `${lease.more_keys ? "More than " : ""}${plural(keys.length, "key")}`;
  await formDialog({
    title: `Revoke lease ${id}?`,
    body: [
      h(
        "p",
        h("strong", amount),
        " will be deleted, as will any key that is attached from now on. Its locks are released.",
      ),
      keys.length > 0 && h(
        "ul.key-sample.mono",
        keys.slice(0, SAMPLE_KEYS).map((key) => h("li.truncate", showKey(key))),
        keys.length > SAMPLE_KEYS && h("li.muted", `and ${count(keys.length - SAMPLE_KEYS)} more`),
      ),
    ],
    submitLabel: "Revoke lease",
    danger: true,
    done: "Lease revoked",
    onSubmit: () => write("DELETE", `/v1/leases/${id}`, { idempotent: true }),
  });
  onDone();
}

/**
 * @param {Json} lease
 * @param {() => unknown} onDone
 */
function revokeButton(lease, onDone) {
  const id = lease.id_string;
  const onclick = () => confirmRevoke(id, onDone);
  return keysOf(lease).every((key) => canWrite(unpack(key))) &&
    button("Revoke", { small: true, onclick, key: `revoke-${id}` });
}

/** @param {Json} lease */
function keySummary(lease) {
  const [first] = keysOf(lease);
  if (first === undefined) return h("span.muted", "None");
  const more = lease.more_keys ? "and more" : lease.key_count > 1 && `and ${lease.key_count - 1} more`;
  return [keyAnchor(first), more && h("span.muted.small", ` ${more}`)];
}

/**
 * @param {string | null} after
 * @param {AbortSignal} signal
 */
export function leaseList(after, signal) {
  /** @param {AbortSignal} signal */
  const load = async (signal) => {
    const page = await get("/v1/leases", { query: { details: true, limit: PAGE, after }, signal });
    return { ...page, readAt: Date.now() };
  };
  /** @type {ReturnType<typeof live>} */
  const view = live(load, ({ leases, more, readAt }) => {
    const text = `A lease deletes its keys unless a client keeps it alive.${
      isAdmin() ? "" : " You see your own leases."
    }`;
    const list = table({
      label: "Leases",
      rows: /** @type {Json[]} */ (leases),
      empty: empty("No leases", text, { icon: "clock" }),
      columns: [
        { title: "Lease", cell: (lease) => leaseAnchor(lease.id_string) },
        { title: "Time left", cell: (lease) => countdown(lease.remaining_seconds, lease.ttl_seconds, readAt) },
        { title: "TTL", cell: (lease) => duration(lease.ttl_seconds * 1000) },
        { title: "Owner", cell: (lease) => h("span.wrap", lease.owner ?? "–") },
        { title: "Keys", cell: keySummary },
        { title: "", cell: (lease) => revokeButton(lease, view.refresh) },
      ],
    });
    const links = [
      after !== null && h("a.button", { href: href(["leases"]) }, "First page"),
      more && leases.length > 0 &&
      h("a.button", { href: href(["leases"], { after: leases.at(-1).id_string }) }, "Next page"),
    ];
    return [card({ flush: true }, list), links.some(Boolean) && h("div.row", links)];
  }, { signal, intervalMs: POLL_MS });
  return view;
}

/**
 * @param {string} id
 * @param {AbortSignal} signal
 */
export function leaseDetails(id, signal) {
  /** @param {AbortSignal} signal */
  const load = async (signal) => {
    // The id is from the address bar, and becomes part of a path.
    if (!/^-?\d{1,20}$/.test(id)) throw new Error(`The lease id "${id}" is not a decimal number.`);
    try {
      return { ...await get(`/v1/leases/${id}`, { signal }), readAt: Date.now() };
    } catch (error) {
      if (error instanceof ApiError && error.code === "lease_not_found") return null;
      throw error;
    }
  };
  /** @type {ReturnType<typeof live>} */
  const view = live(load, (lease) => {
    if (!lease) {
      return card(
        {},
        empty(`There is no lease ${id}`, "It has expired, was revoked, or never existed.", { icon: "clock" }),
      );
    }
    const keys = keysOf(lease);
    const isCut = lease.more_keys || keys.length > LISTED_KEYS_MAX;
    const summary = facts([
      ["Time left", countdown(lease.remaining_seconds, lease.ttl_seconds, lease.readAt)],
      ["TTL", duration(lease.ttl_seconds * 1000)],
      ["In hexadecimal", h("span.mono", BigInt.asUintN(64, BigInt(id)).toString(16))],
      ["Keys", `${lease.more_keys ? "More than " : ""}${count(keys.length)}`],
    ]);
    const columns = [{ title: "Key", cell: keyAnchor }];
    return [
      card({ title: ["Lease ", h("span.num", id)], actions: revokeButton(lease, view.refresh) }, summary),
      keys.length > 0 && card(
        { title: "Attached keys", subtitle: isCut && `The first ${LISTED_KEYS_MAX}.`, flush: true },
        table({ label: "Attached keys", rows: keys.slice(0, LISTED_KEYS_MAX), columns }),
      ),
    ];
  }, { signal, intervalMs: POLL_MS });
  return view;
}
