// Page headers, cards, lists of facts and tables.

import { h } from "../lib/dom.js";

/** @typedef {import("../lib/dom.js").Child} Child */

/**
 * @param {Child} title
 * @param {{ subtitle?: Child, actions?: Child }} [options]
 */
export function pageHeader(title, { subtitle, actions } = {}) {
  return h(
    "div.page-header",
    h("div.grow", h("h1", title), subtitle && h("p.muted", subtitle)),
    actions && h("div.row", actions),
  );
}

/**
 * @param {{ title?: Child, subtitle?: Child, actions?: Child, flush?: boolean }} options `flush` drops the padding.
 * @param {...Child} children
 */
export function card({ title, subtitle, actions, flush }, ...children) {
  return h(
    "section.card",
    (title || actions) && h(
      "div.card-header",
      h("div.grow", title && h("h2", title), subtitle && h("p.muted.small", subtitle)),
      actions && h("div.row", actions),
    ),
    h("div.card-body", { class: flush && "flush" }, children),
  );
}

/** @param {(Child[] | null | undefined | false)[]} entries Pairs of a label and a value. */
export function facts(entries) {
  return h("dl.facts", entries.map((entry) => entry && [h("dt", entry[0]), h("dd", entry[1])]));
}

/**
 * @param {Child} label
 * @param {Child} value
 * @param {Child} [note]
 */
export function stat(label, value, note) {
  return h("div.stat", h("div.stat-label", label), h("div.stat-value", value), note && h("div.muted.small", note));
}

/**
 * A table. On a phone, each row becomes a list of labelled values.
 * @template T
 * @param {object} options
 * @param {string} options.label
 * @param {{ title: string, cell: (row: T) => Child, align?: string }[]} options.columns
 * @param {readonly T[]} options.rows
 * @param {Child} [options.empty] Shown instead of a table without rows.
 * @returns {HTMLElement}
 */
export function table({ label, columns, rows, empty }) {
  if (!rows.length && empty) return h("div", typeof empty === "string" ? h("p.state.muted", empty) : empty);
  /** @param {typeof columns[number]} column */
  const classOf = (column) => (column.align === "right" || !column.title) && "right";
  const headers = columns.map((column) =>
    h("th", { scope: "col", class: classOf(column) }, column.title || h("span.sr-only", "Actions"))
  );
  /** @param {T} row */
  const cells = (row) =>
    columns.map((column) =>
      h("td", { "data-label": column.title, class: classOf(column) }, h("div", column.cell(row)))
    );
  return h(
    "div.table-wrap",
    h(
      "table.table",
      { "aria-label": label },
      h("thead", h("tr", headers)),
      h("tbody", rows.map((row) => h("tr", cells(row)))),
    ),
  );
}
