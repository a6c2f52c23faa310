// What the lists of users, roles and tokens have in common.

import { ApiError, get, write } from "../../lib/api.js";
import { percentEncode } from "../../lib/bytes.js";
import { h, update } from "../../lib/dom.js";
import { messageOf } from "../../lib/errors.js";
import { count, sentence } from "../../lib/format.js";
import { refreshSession } from "../../lib/session.js";
import { button } from "../../ui/controls.js";
import { input } from "../../ui/forms.js";
import { card, table } from "../../ui/layout.js";
import { empty, live } from "../../ui/states.js";
import { toast } from "../../ui/toast.js";

/** @typedef {import("../../lib/dom.js").Child} Child */
/** @typedef {{ name: string, roles: string[], has_password: boolean }} User */
/** @typedef {{ name: string, rights: Permission[], ranges?: Permission[] }} Role */
/** @typedef {import("./permissions.js").Permission} Permission */
/** @typedef {{ id: string, user: string, note: string, expires_unix_ms: number | null }} Token */
/** @typedef {(change: () => Promise<unknown>) => () => Promise<void>} Action Makes the click handler for a change. */

/** The most rows shown. A cluster can have 10,000 users or tokens; the filter searches all of them. */
const ROWS_MAX = 200;

/**
 * @param {"users" | "roles" | "tokens"} collection
 * @param {string} name
 */
export function pathOf(collection, name) {
  if (name === "." || name === "..") {
    throw new Error(`A browser cannot send the name "${name}" in a path. Use the command "quorate auth".`);
  }
  return `/v1/auth/${collection}/${percentEncode(name)}`;
}

/**
 * Throws if the name is taken.
 * @param {"users" | "roles"} collection
 * @param {string} name
 */
export async function checkIsNew(collection, name) {
  try {
    await get(pathOf(collection, name));
  } catch (error) {
    if (error instanceof ApiError && error.status === 404) return;
    throw error;
  }
  throw new Error(`The name "${name}" is taken. Choose another name, or edit the existing entry.`);
}

/**
 * Sends a PATCH, which keeps concurrent changes.
 * @param {string} path
 * @param {object} patch
 */
export function save(path, patch) {
  return write("PATCH", path, { json: patch });
}

/**
 * A button in a table row. The label must name the row, or `update` could keep a button with another row's handler.
 * @param {string} label
 * @param {string} icon
 * @param {() => unknown} onclick
 */
export function rowButton(label, icon, onclick) {
  return button(label, { icon, onclick, iconOnly: true, small: true, kind: "ghost", key: label });
}

/**
 * A card with a polled table and a filter.
 * @template T
 * @param {import("../../lib/router.js").Page} page
 * @param {object} options
 * @param {string} options.title
 * @param {Child} options.subtitle
 * @param {(signal: AbortSignal) => Promise<T[]>} options.load
 * @param {(row: T) => string[]} options.words What the filter searches.
 * @param {(action: Action) => { title: string, cell: (row: T) => Child }[]} options.columns
 * @param {() => Child} options.empty
 * @param {{ label: string, run: () => Promise<unknown> }} options.create
 */
export function listCard(page, options) {
  const label = `Filter ${options.title.toLowerCase()}`;
  const value = page.query.get("filter");
  const filter = input({ type: "search", "aria-label": label, placeholder: "Filter", value, oninput: draw });
  const content = h("div");
  /** @type {T[]} */
  let all = [];

  /** @type {Action} */
  const action = (change) => async () => {
    try {
      if (await change() === false) return;
    } catch (error) {
      toast(sentence(messageOf(error)), { tone: "bad" });
    }
    await list.refresh();
    // The user's own permissions may have changed. Ignore errors: the page header reports an unreachable node.
    await refreshSession().catch(() => {});
  };

  function draw() {
    const text = filter.value.trim().toLowerCase();
    const rows = all.filter((row) => options.words(row).some((word) => word.toLowerCase().includes(text)));
    update(
      content,
      table({
        label: options.title,
        columns: options.columns(action),
        rows: rows.slice(0, ROWS_MAX),
        empty: all.length ? empty("No match", `Nothing contains "${text}".`, { icon: "search" }) : options.empty(),
      }),
      rows.length > ROWS_MAX &&
        h("p.access-footer.muted", `Showing ${ROWS_MAX} of ${count(rows.length)}. Use the filter to find the others.`),
    );
  }

  const list = live(
    options.load,
    (rows) => {
      all = rows;
      draw();
      return content;
    },
    { signal: page.signal, intervalMs: 10_000 },
  );
  const create = button(options.create.label, { kind: "primary", icon: "plus", onclick: action(options.create.run) });
  const { title, subtitle } = options;
  return card({ title, subtitle, actions: h("div.access-tools", filter, create), flush: true }, list.element);
}
