// Searches the audit logs of all members. The filters are in the route, so a search can be shared as a link.

import { get, isAbort } from "../../lib/api.js";
import { bytesOf, show, unshow } from "../../lib/bytes.js";
import { fill, h, update } from "../../lib/dom.js";
import { count, dateTime, list, plural } from "../../lib/format.js";
import { href, navigate, reload } from "../../lib/router.js";
import { badge, button, codeBlock } from "../../ui/controls.js";
import { openDialog } from "../../ui/dialog.js";
import { checkbox, field, input, select } from "../../ui/forms.js";
import { card, table } from "../../ui/layout.js";
import { empty, errorNotice, loading, notice } from "../../ui/states.js";
import { rowButton } from "./shared.js";

/**
 * @typedef {object} AuditRecord
 * @property {number} seq
 * @property {string} time
 * @property {string} node
 * @property {string} request
 * @property {string} [user]
 * @property {string} [client]
 * @property {{ right: string }[]} [keys]
 * @property {number} [status]
 * @property {string} [code]
 * @property {number} [left_out]
 */

const PAGE = 50;
const RECORDS_MAX = 1000;
/** The most requests per click. One may not be enough, because a page can be empty and still have a cursor. */
const REQUESTS_MAX = 20;
const KEYS_SHOWN = 3;
const PERIODS = [
  { value: "", label: "Any time", ms: 0 },
  { value: "1h", label: "Last hour", ms: 3_600_000 },
  { value: "24h", label: "Last 24 hours", ms: 86_400_000 },
  { value: "7d", label: "Last 7 days", ms: 7 * 86_400_000 },
  { value: "30d", label: "Last 30 days", ms: 30 * 86_400_000 },
];

/** @param {URLSearchParams} query */
function searchForm(query) {
  const user = input({ value: query.get("user"), placeholder: "Exact name" });
  const key = input({ value: query.get("key"), placeholder: "Exact key" });
  const request = input({ value: query.get("request"), placeholder: "DELETE /v1/auth" });
  const since = select(PERIODS.map(({ value, label }) => ({ value, label })), { value: query.get("since") ?? "" });
  const refused = checkbox("Only denied requests", { checked: query.has("refused") });
  /** @param {Event} event */
  const onsubmit = (event) => {
    event.preventDefault();
    const values = Object.entries({ user, key, request, since }).map(([name, { value }]) => [name, value || null]);
    const hash = href(["access", "audit"], { ...Object.fromEntries(values), refused: refused.input.checked || null });
    if (hash === location.hash) reload();
    else navigate(hash);
  };
  return h(
    "form.stack",
    { role: "search", onsubmit },
    h(
      "div.form-grid.access-filters",
      field("User", user),
      field("Key", key),
      field("Request contains", request),
      field("Period", since),
    ),
    h("div.spread", refused.element, button("Search", { type: "submit", kind: "primary", icon: "search" })),
  );
}

/** @param {URLSearchParams} query */
function filtersOf(query) {
  const key = query.get("key");
  const period = PERIODS.find(({ value }) => value === query.get("since"))?.ms;
  return {
    user: query.get("user"),
    key: key ? unshow(key) : null,
    request: query.get("request"),
    refused: query.has("refused") || null,
    since_unix_ms: period ? Date.now() - period : null,
  };
}

/** @param {AuditRecord} record */
function requestCell({ request, keys = [], left_out }) {
  const accesses = keys.slice(0, KEYS_SHOWN).map((access) => {
    const [key, start, end] = ["key", "start", "end"].map((name) => bytesOf(access, name));
    const range = `from "${show(start ?? "")}"${end?.length ? ` to before "${show(end)}"` : ""}`;
    return `${access.right} ${key ? show(key) : range}`;
  });
  if (keys.length > KEYS_SHOWN) accesses.push(`${keys.length - KEYS_SHOWN} more`);
  return [
    h("code.wrap", request),
    accesses.length > 0 && h("div.muted.small.wrap", accesses.join(", ")),
    left_out ? h("div.text-warn.small", `${plural(left_out, "earlier record")} not written`) : null,
  ];
}

/** @param {AuditRecord} record */
function resultCell({ status, code }) {
  if (status === undefined) return h("span.muted", "No response");
  const tone = status < 400 ? "ok" : status === 401 || status === 403 ? "bad" : "warn";
  return badge(code ? `${status} ${code}` : status, tone);
}

/** @param {AuditRecord} record */
function callerCell({ user, client, status }) {
  // A name that failed authentication can be any text.
  const name = user === undefined ? h("span.muted", "Anonymous") : h("span.wrap", show(user));
  const isClaim = user !== undefined && status === 401;
  return [h("div", name, isClaim && h("span.muted", " (unverified)")), client && h("div.muted.small", client)];
}

/** @param {AuditRecord} record */
function detailsButton(record) {
  const title = `Record ${record.seq} of ${record.node}`;
  return rowButton(title, "eye", () => {
    openDialog({ title, wide: true, body: codeBlock(JSON.stringify(record, null, 2)) });
  });
}

/** @type {{ title: string, cell: (record: AuditRecord) => import("../../lib/dom.js").Child }[]} */
const COLUMNS = [
  { title: "Time", cell: ({ time }) => h("span.access-time", { title: time }, dateTime(Date.parse(time))) },
  { title: "Caller", cell: callerCell },
  { title: "Request", cell: requestCell },
  { title: "Result", cell: resultCell },
  { title: "Node", cell: ({ node }) => node },
  { title: "", cell: detailsButton },
];

/** @param {import("../../lib/router.js").Page} page */
function results({ query, signal }) {
  const filters = filtersOf(query);
  /** @type {AuditRecord[]} */
  const records = [];
  /** @type {Set<string>} */
  const silent = new Set();
  /** @type {string | null} */
  let cursor = null;
  const [problems, found, footer] = [h("div.stack.access-problems"), h("div", loading("Searching…")), h("div")];

  async function search() {
    const wanted = records.length + PAGE;
    for (let requests = 0; requests < REQUESTS_MAX && records.length < wanted; requests++) {
      const options = { query: { ...filters, cursor, limit: wanted - records.length }, signal, setup: true };
      const reply = await get("/v1/audit/search", options);
      records.push(...reply.records);
      for (const name of reply.silent) silent.add(name);
      cursor = reply.next_cursor;
      if (cursor === null) break;
    }
  }

  async function more() {
    const error = await search().then(() => null, (thrown) => thrown);
    if (isAbort(error)) return;
    const missing = `No response from ${list([...silent])}. Each member records only the requests that it receives.`;
    fill(problems, silent.size > 0 && notice("warn", "Records may be missing", missing), error && errorNotice(error));
    const hint = "Admin requests, sign-ins and denials are always recorded. Access to keys is recorded with --audit.";
    const none = cursor === null ? empty("No records match", hint, { icon: "search" }) : "No match so far.";
    update(
      found,
      (records.length > 0 || !error) && table({ label: "Audit log", columns: COLUMNS, rows: records, empty: none }),
    );
    const isFull = records.length >= RECORDS_MAX;
    const next = (error || cursor !== null) &&
      (isFull
        ? h("span.muted", "Narrow the search to see older records.")
        : button(error ? "Try again" : "Search older records", { small: true, onclick: more, key: "more" }));
    const total = h("span.muted", `${count(records.length)} shown, newest first`);
    update(footer, (next || records.length > 0) && h("div.access-footer.spread", total, next));
  }

  more();
  return h("div.stack", problems, card({ flush: true }, found, footer));
}

/** @param {import("../../lib/router.js").Page} page */
export function auditView(page) {
  return h("div.stack", card({}, searchForm(page.query)), results(page));
}
