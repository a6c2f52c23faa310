// Shows and edits permissions. Keys are edited in their escaped form, so any bytes survive an edit.

import { bytesOf, compare, jsonField, show, unshow } from "../../lib/bytes.js";
import { fill, h } from "../../lib/dom.js";
import { badge, button } from "../../ui/controls.js";
import { input, select } from "../../ui/forms.js";

/** @typedef {import("../../lib/session.js").Right} Right */
/** @typedef {{ right: Right }} Permission Also has `prefix`, `key`, or `start` and `end`, each possibly in base64. */
/** @typedef {{ rights: Permission[], ranges?: Permission[] }} Permissions */
/** @typedef {{ right: Right, scope: string, from: string, to: string }} Row */

const RIGHTS = ["read", "write", "watch", "lock", "admin"].map((value) => ({ value, label: value }));
// "All keys" is a choice of its own, so that a forgotten prefix does not grant everything.
const SCOPES = [
  { value: "prefix", label: "Prefix" },
  { value: "key", label: "One key" },
  { value: "range", label: "Range" },
  { value: "all", label: "All keys" },
];
/** @type {Record<Right, import("../../lib/types.js").Tone>} */
const TONES = { read: "neutral", watch: "neutral", write: "info", lock: "info", admin: "accent" };

/**
 * @param {Permissions} permissions
 * @returns {Row[]}
 */
export function rowsOf({ rights, ranges = [] }) {
  return [...rights, ...ranges].map((permission) => {
    const [prefix, key, start, end] = ["prefix", "key", "start", "end"].map((name) => bytesOf(permission, name));
    const scope = prefix ? (prefix.length ? "prefix" : "all") : key ? "key" : "range";
    return { right: permission.right, scope, from: show(prefix ?? key ?? start ?? ""), to: show(end ?? "") };
  });
}

/**
 * @param {Row[]} rows
 * @returns {Permissions}
 */
function permissionsOf(rows) {
  /** @type {Required<Permissions>} */
  const result = { rights: [], ranges: [] };
  for (const { right, scope, from, to } of rows) {
    const [start, end] = [unshow(scope === "all" ? "" : from), unshow(to)];
    if (scope === "key") result.ranges.push({ right, ...jsonField("key", start) });
    else if (scope !== "range") result.rights.push({ right, ...jsonField("prefix", start) });
    else if (!from && !to) throw new Error('A range needs a start or an end. To cover every key, choose "All keys".');
    else if (to && compare(start, end) >= 0) throw new Error(`The start "${from}" must sort before the end "${to}".`);
    else result.ranges.push({ right, ...jsonField("start", start), ...jsonField("end", end) });
  }
  return result;
}

/**
 * The permissions of `all` that `others` does not have.
 * @param {Permissions} all
 * @param {Permissions} others
 */
export function without(all, others) {
  const excluded = new Set(rowsOf(others).map((row) => JSON.stringify(row)));
  return permissionsOf(rowsOf(all).filter((row) => !excluded.has(JSON.stringify(row))));
}

/**
 * Applies the changes from `base` to `draft` to `current`.
 * @param {Permissions} base
 * @param {Permissions} draft
 * @param {Permissions} current
 */
export function rebase(base, draft, current) {
  const kept = without(current, without(base, draft));
  return permissionsOf([...rowsOf(kept), ...rowsOf(without(without(draft, base), kept))]);
}

/** @param {Row} row */
function scopeText({ scope, from, to }) {
  /** @type {(before: string, key: string) => import("../../lib/dom.js").Child} */
  const part = (before, key) => [h("span.muted", before), h("code.access-key", key)];
  if (scope === "all") return "all keys";
  if (scope !== "range") return part(`${scope} `, from);
  if (!to) return part("all keys from ", from);
  return from ? [part("from ", from), part(" to before ", to)] : part("all keys before ", to);
}

/**
 * @param {Permissions} permissions
 * @param {number} [shownMax]
 */
export function permissionList(permissions, shownMax = Infinity) {
  const rows = rowsOf(permissions);
  if (!rows.length) return h("span.muted", "None");
  return h(
    "ul.access-permissions",
    rows.slice(0, shownMax).map((row) => h("li", badge(row.right, TONES[row.right]), h("span", scopeText(row)))),
    rows.length > shownMax && h("li.muted", `and ${rows.length - shownMax} more`),
  );
}

/**
 * @param {Row} row
 * @param {() => void} onRemove
 */
function rowEditor(row, onRemove) {
  const right = select(RIGHTS, { "aria-label": "Permission", value: row.right });
  const scope = select(SCOPES, { "aria-label": "Applies to", value: row.scope, onchange: arrange });
  const from = input({ class: "mono", value: row.from });
  const to = input({ class: "mono", value: row.to, "aria-label": "End, excluded", placeholder: "No end" });
  const bounds = h("div.access-bounds");

  function arrange() {
    const isRange = scope.value === "range";
    from.required = !isRange;
    from.ariaLabel = isRange ? "Start" : scope.value === "key" ? "Key" : "Prefix";
    from.placeholder = isRange ? "First key" : scope.value === "key" ? "config/leader" : "config/";
    fill(bounds, scope.value !== "all" && from, isRange && [h("span.muted.small", "to before"), to]);
  }

  arrange();
  const remove = button("Remove permission", { icon: "trash", iconOnly: true, kind: "ghost", onclick: onRemove });
  return {
    element: h("div.access-permission", { role: "group", "aria-label": "Grant" }, right, scope, bounds, remove),
    focus: () => right.focus(),
    /** @returns {Row} */
    read: () => ({ right: /** @type {Right} */ (right.value), scope: scope.value, from: from.value, to: to.value }),
  };
}

/** @param {Permissions | null} permissions Null for a new role. */
export function permissionsEditor(permissions) {
  /** @type {Row} */
  const blank = { right: "read", scope: "prefix", from: "", to: "" };
  /** @type {Set<ReturnType<typeof rowEditor>>} */
  const editors = new Set();
  const list = h("div.stack-s");
  const more = button("Add permission", { icon: "plus", small: true, onclick: () => add(blank).focus() });

  /** @param {Row} row */
  function add(row) {
    const editor = rowEditor(row, () => {
      editors.delete(editor);
      editor.element.remove();
      more.focus();
    });
    editors.add(editor);
    list.append(editor.element);
    return editor;
  }

  (permissions ? rowsOf(permissions) : [blank]).forEach(add);
  const hint = [
    h("div", "Read includes watch. Write includes lock, but not read. Admin on all keys also manages the cluster."),
    h("div", "In a key, ", h("code", "\\xff"), " is a byte, and ", h("code", "\\\\"), " is a backslash."),
  ];
  return {
    element: h("fieldset.access-fieldset", h("legend", "Permissions"), list, h("div", more), h("div.hint", hint)),
    /** Throws if a range is invalid. */
    read: () => permissionsOf([...editors].map((editor) => editor.read())),
  };
}
