// The tree of prefixes, and the search that takes its place while there is a query.

import { get, isAbort } from "../../lib/api.js";
import { fill, h } from "../../lib/dom.js";
import { messageOf } from "../../lib/errors.js";
import { count, plural, sentence } from "../../lib/format.js";
import { sleep } from "../../lib/poll.js";
import { navigate } from "../../lib/router.js";
import { input } from "../../ui/forms.js";
import { icon } from "../../ui/icons.js";
import { folderLink, keyLink, parseKey, unpack } from "./bytestring.js";
import { intersect, prefixScope, scopeQuery } from "./scopes.js";
import { entryOf, firstKeys } from "./store.js";
import { TreeView } from "./tree-view.js";

/** @typedef {import("./scopes.js").Scope} Scope */
/** @typedef {import("./tree.js").Row} Row */

const MATCHES_MAX = 500;
/** A search ends after this many keys, so that a forgotten tab does not keep a node busy. */
const EXAMINED_MAX = 10_000_000;
const TYPING_MS = 200;

/**
 * Yields the keys that begin with the text, which an index finds at once, and then those that contain it.
 * @param {Scope[]} scopes
 * @param {string} text
 * @param {AbortSignal} signal
 * @returns {AsyncGenerator<{ entries: import("./store.js").Entry[], examined: number }>}
 */
async function* search(scopes, text, signal) {
  for (const scope of scopes) {
    const range = intersect(prefixScope(text), scope);
    if (range) yield { entries: (await firstKeys(range, MATCHES_MAX + 1, signal)).entries, examined: 0 };
  }
  for (const scope of scopes) {
    const query = { ...scopeQuery(scope), contains: unpack(text), keys_only: true, limit: MATCHES_MAX + 1 };
    let cursor = null;
    do {
      /** @type {import("../../lib/api.js").Json} */
      const page = await get("/v1/kv", { query: { ...query, cursor }, signal });
      yield { entries: page.items.map(entryOf), examined: page.examined };
      cursor = page.next_cursor;
    } while (cursor);
  }
}

export class Sidebar {
  #search = new AbortController();
  #status = h("p.search-status.muted.small", { role: "status", hidden: true });
  input = input({ type: "search", placeholder: "Search keys", "aria-label": "Search keys", maxlength: 1024 });

  /**
   * @param {import("./tree.js").Tree} tree
   * @param {AbortSignal} signal
   */
  constructor(tree, signal) {
    this.tree = tree;
    this.signal = signal;
    this.view = new TreeView(
      "Keys",
      { activate: (row) => this.#activate(row), toggle: (row) => this.#toggle(row) },
      signal,
    );
    this.matches = new TreeView("Matching keys", { activate: (row) => navigate(keyLink(row.path)) }, signal);
    this.matches.element.hidden = true;
    this.element = h(
      "section.card.keys-sidebar",
      h("div.keys-search", icon("search"), this.input),
      this.#status,
      this.view.element,
      this.matches.element,
    );
    tree.onChange = () => this.view.setRows(tree.rows());
    tree.onChange();
    this.input.addEventListener("input", () => this.find(this.input.value));
    this.input.addEventListener("keydown", (event) => {
      if (event.key !== "ArrowDown" && event.key !== "Enter") return;
      event.preventDefault();
      const shown = this.input.value ? this.matches : this.view;
      shown.element.focus();
      if (event.key === "Enter" && shown === this.matches && shown.rows[0]) navigate(keyLink(shown.rows[0].path));
    });
  }

  /** @param {Row} row */
  #toggle(row) {
    if (row.isOpen) this.tree.collapse(row.id);
    else this.tree.expand(row.scope ?? prefixScope(row.path), row.parent ?? null);
  }

  /** @param {Row} row */
  async #activate(row) {
    const { kind, parent } = row;
    if (kind === "key") navigate(keyLink(row.path));
    else if (kind === "folder") {
      if (!row.isOpen || row.id === this.view.selectedId || row.scope?.kind === "range") this.#toggle(row);
      if (row.scope?.kind !== "range") navigate(folderLink(row.path));
    } else if (kind === "error") await parent?.reload();
    else if (parent?.entries && parent.pending < 2 && (kind === "more" || kind === "earlier")) {
      const edge = parent.entries.at(kind === "more" ? -1 : 0);
      await (kind === "more" ? parent.showMore() : parent.showEarlier());
      this.view.moveTo(`${edge?.isFolder ? "folder" : "key"}:${edge?.path}`, kind === "more" ? 1 : -1);
    }
  }

  /**
   * Marks a key or folder as selected, and brings it into view.
   * @param {"key" | "folder"} kind
   * @param {string} path
   */
  async select(kind, path) {
    const id = this.view.selectedId = this.matches.selectedId = `${kind}:${path}`;
    this.matches.moveTo(id);
    this.view.moveTo(id);
    if (path === "") return;
    const wasShown = this.view.rows.some((row) => row.id === id);
    await this.tree.reveal(path, kind === "folder");
    if (!wasShown && this.view.selectedId === id) this.view.moveTo(id);
  }

  /** @param {string} text */
  async find(text) {
    this.#search.abort();
    this.#search = new AbortController();
    const signal = AbortSignal.any([this.#search.signal, this.signal]);
    this.input.value = text;
    this.view.element.hidden = text !== "";
    this.matches.element.hidden = this.#status.hidden = text === "";
    this.matches.setRows([]);
    if (text === "") return this.view.moveTo(this.view.selectedId);
    fill(this.#status, "Searching…");
    await sleep(TYPING_MS, signal);
    try {
      fill(this.#status, await this.#collect(parseKey(text), signal));
    } catch (error) {
      if (!isAbort(error)) {
        fill(this.#status, h("span.text-bad", `The search is incomplete. ${sentence(messageOf(error))}`));
      }
    }
  }

  /**
   * Shows matches as they arrive, and returns a summary.
   * @param {string} text
   * @param {AbortSignal} signal
   */
  async #collect(text, signal) {
    /** @type {Map<string, Row>} */
    const rows = new Map();
    let total = 0;
    for await (const { entries, examined } of search(this.tree.scopes, text, signal)) {
      signal.throwIfAborted();
      for (const { path, hasLease } of entries) {
        rows.set(path, { id: `key:${path}`, kind: "key", depth: 0, path, hasLease });
      }
      total += examined;
      this.matches.setRows([...rows.values()].slice(0, MATCHES_MAX));
      if (rows.size > MATCHES_MAX) return `The first ${MATCHES_MAX} matches. Type more to narrow the search.`;
      const matches = plural(rows.size, "match", "matches");
      if (total >= EXAMINED_MAX) return `${matches} in the first ${count(total)} keys. Type the beginning of the key.`;
      if (total > 0) fill(this.#status, `Searching… ${matches} in ${count(total)} keys`);
    }
    signal.throwIfAborted();
    return rows.size === 0 ? "No key contains this text." : plural(rows.size, "match", "matches");
  }
}
