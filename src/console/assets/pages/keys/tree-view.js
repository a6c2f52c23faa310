// A tree widget that has elements only for the rows in view. It follows the keyboard pattern of WAI-ARIA.

import { h, uid } from "../../lib/dom.js";
import { messageOf } from "../../lib/errors.js";
import { sentence } from "../../lib/format.js";
import { icon } from "../../ui/icons.js";
import { showKey } from "./bytestring.js";
import { scopeLabel } from "./scopes.js";

/** @typedef {import("./tree.js").Row} Row */

const SPARE_ROWS = 8;
const INDENTED_DEPTH_MAX = 10;
const phone = matchMedia("(max-width: 720px)");
const STATUS_LABELS = { earlier: "Show earlier", more: "Show more", loading: "Loading…", empty: "No keys" };

/** @param {Row} row */
function labelOf(row) {
  if (row.scope) return scopeLabel(row.scope);
  // A key that ends with a slash has no name within its folder.
  if (row.kind === "key" || row.kind === "folder") return showKey(row.path.slice(row.nameAt) || row.path);
  return row.kind === "error" ? `Not loaded: ${sentence(messageOf(row.parent?.error))}` : STATUS_LABELS[row.kind];
}

/** @param {Row} row */
function contentOf(row) {
  const icons = {
    folder: "folder",
    key: "file",
    error: "alert",
    more: "more",
    earlier: "more",
    loading: "",
    empty: "",
  };
  return [
    h("span.tree-toggle", row.kind === "folder" && icon(row.isOpen ? "chevron-down" : "chevron-right")),
    icons[row.kind] && icon(icons[row.kind]),
    h("span.truncate", labelOf(row)),
    row.hasLease && h("span.tree-lease", { title: "Attached to a lease" }, icon("clock")),
  ];
}

export class TreeView {
  /** @type {Row[]} */
  rows = [];
  selectedId = "";
  /** The row that the keyboard acts on. */
  #activeId = "";
  /** @type {Map<string, { element: HTMLElement, look: string }>} */
  #drawn = new Map();
  #canvas = h("div.tree-canvas", { role: "none" });

  /**
   * @param {string} label
   * @param {{ activate: (row: Row) => unknown, toggle?: (row: Row) => void }} handlers
   * @param {AbortSignal} signal
   */
  constructor(label, handlers, signal) {
    this.handlers = handlers;
    this.element = h("div.tree", { role: "tree", "aria-label": label, tabindex: 0 }, this.#canvas);
    this.element.addEventListener("scroll", () => this.#draw());
    this.element.addEventListener("keydown", (event) => this.#onKey(event));
    this.element.addEventListener("focus", () => this.#draw());
    const observer = new ResizeObserver(() => this.#draw());
    observer.observe(this.element);
    signal.addEventListener("abort", () => observer.disconnect());
  }

  get #rowHeight() {
    return phone.matches ? 40 : 30;
  }

  /** @param {string} id */
  #indexOf(id) {
    return this.rows.findIndex((row) => row.id === id);
  }

  /**
   * Replaces the rows, and adjusts the scroll position so that the visible rows do not move.
   * @param {Row[]} rows
   */
  setRows(rows) {
    const [top, active] = [this.element.scrollTop, this.#indexOf(this.#activeId)];
    const first = Math.floor(top / this.#rowHeight);
    const inView = top > 0 ? this.rows.slice(first, first + SPARE_ROWS) : [];
    this.rows = rows;
    const anchor = inView.findIndex((row) => row.path !== "" && this.#indexOf(row.id) >= 0);
    const shift = anchor < 0 ? 0 : this.#indexOf(inView[anchor].id) - first - anchor;
    if (active >= 0 && this.#indexOf(this.#activeId) < 0) {
      this.#activeId = rows[Math.min(Math.max(active + shift, 0), rows.length - 1)]?.id ?? "";
    }
    this.#canvas.style.height = `${rows.length * this.#rowHeight}px`;
    if (shift !== 0) this.element.scrollTop = top + shift * this.#rowHeight;
    this.#draw();
  }

  /**
   * Makes a row the active one, and scrolls to it.
   * @param {string} id
   * @param {number} [offset] Activates the row this many rows after `id` instead.
   */
  moveTo(id, offset = 0) {
    const index = this.#indexOf(id);
    if (index >= 0) this.#moveToIndex(index + offset);
    else this.#draw();
  }

  /** @param {number} wanted */
  #moveToIndex(wanted) {
    const index = Math.min(Math.max(wanted, 0), this.rows.length - 1);
    this.#activeId = this.rows[index]?.id ?? "";
    const [top, { scrollTop, clientHeight }] = [index * this.#rowHeight, this.element];
    const margin = Math.min(this.#rowHeight, clientHeight / 4);
    this.element.scrollTop = Math.min(Math.max(scrollTop, top + this.#rowHeight + margin - clientHeight), top - margin);
    this.#draw();
  }

  /** @param {Row} row */
  #create(row) {
    const element = h("div.tree-row", {
      id: uid(),
      role: "treeitem",
      title: row.path ? showKey(row.path) : labelOf(row),
      "data-kind": row.kind,
      "aria-level": row.depth + 1,
      "aria-setsize": -1,
      "aria-expanded": row.kind === "folder" ? Boolean(row.isOpen) : null,
      style: { "--depth": Math.min(row.depth, INDENTED_DEPTH_MAX) },
    }, contentOf(row));
    element.addEventListener("click", ({ target }) => {
      const current = this.rows[this.#indexOf(row.id)];
      this.#activeId = row.id;
      if (row.kind === "folder" && target instanceof Element && target.closest(".tree-toggle")) {
        this.handlers.toggle?.(current);
      } else this.handlers.activate(current);
      this.#draw();
    });
    return element;
  }

  #draw() {
    const [height, { scrollTop, clientHeight }] = [this.#rowHeight, this.element];
    const first = Math.max(Math.floor(scrollTop / height) - SPARE_ROWS, 0);
    const end = Math.min(Math.ceil((scrollTop + clientHeight) / height) + SPARE_ROWS, this.rows.length);
    if (this.#indexOf(this.#activeId) < 0) this.#activeId = this.rows[0]?.id ?? "";
    this.#canvas.style.height = `${this.rows.length * height}px`;
    const drawn = new Map();
    this.rows.slice(first, end).forEach((row, at) => {
      // Elements are reused, so that a live change between press and release does not swallow a click.
      const look = `${row.isOpen} ${row.hasLease} ${row.depth} ${labelOf(row)}`;
      const old = this.#drawn.get(row.id);
      const element = old?.look === look ? old.element : this.#create(row);
      Object.assign(element.style, { top: `${(first + at) * height}px`, height: `${height}px` });
      element.setAttribute("aria-selected", String(row.id === this.selectedId));
      element.classList.toggle("active", row.id === this.#activeId);
      drawn.set(row.id, { element, look });
    });
    for (const [id, { element }] of this.#drawn) if (drawn.get(id)?.element !== element) element.remove();
    [...drawn.values()].forEach(({ element }, at) => {
      if (this.#canvas.children[at] !== element) this.#canvas.insertBefore(element, this.#canvas.children[at] ?? null);
    });
    this.#drawn = drawn;
    const active = drawn.get(this.#activeId)?.element.id;
    if (active) this.element.setAttribute("aria-activedescendant", active);
    else this.element.removeAttribute("aria-activedescendant");
  }

  /** @param {KeyboardEvent} event */
  #onKey(event) {
    const index = this.#indexOf(this.#activeId);
    const row = this.rows[index];
    if (!row || event.altKey || event.ctrlKey || event.metaKey) return;
    const page = Math.max(Math.floor(this.element.clientHeight / this.#rowHeight) - 1, 1);
    /** @type {Record<string, number | undefined>} */
    const steps = { ArrowDown: 1, ArrowUp: -1, PageDown: page, PageUp: -page, Home: -index, End: this.rows.length };
    const step = steps[event.key];
    if (step !== undefined) this.#moveToIndex(index + step);
    else if (event.key === "Enter" || event.key === " ") this.handlers.activate(row);
    else if (event.key === "ArrowRight") {
      if (row.isOpen) this.#moveToIndex(index + 1);
      else if (row.kind === "folder") this.handlers.toggle?.(row);
    } else if (event.key === "ArrowLeft") {
      if (row.isOpen) this.handlers.toggle?.(row);
      else if (row.parent) this.moveTo(row.parent.id);
    } else return;
    event.preventDefault();
  }
}
