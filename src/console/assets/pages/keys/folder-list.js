// The keys and folders directly under a prefix, one page at a time. The page is listed again when it changes.

import { fill, h, update } from "../../lib/dom.js";
import { ApiError } from "../../lib/errors.js";
import { count } from "../../lib/format.js";
import { badge, button } from "../../ui/controls.js";
import { input } from "../../ui/forms.js";
import { icon } from "../../ui/icons.js";
import { card } from "../../ui/layout.js";
import { errorState, loading } from "../../ui/states.js";
import { folderLink, keyLink, parseKey, showKey } from "./bytestring.js";
import { throttled } from "./changes.js";
import { contains, intersect, prefixScope, readableScopes } from "./scopes.js";
import { listEntries } from "./store.js";

/** @typedef {import("./store.js").Entry} Entry */

const PAGE = 50;

/**
 * A page of the entries that the user may read. A permission on a longer prefix appears as a folder.
 * @param {string} prefix
 * @param {string | null} after
 * @param {AbortSignal} signal
 */
async function readPage(prefix, after, signal) {
  /** @type {Entry[]} */
  const entries = [];
  for (const readable of readableScopes()) {
    const scope = intersect(prefixScope(prefix), readable);
    if (!scope) continue;
    const isStarted = after !== null && after >= scope.start;
    if (scope.kind === "prefix" && scope.start !== prefix) {
      if (!isStarted) entries.push({ path: scope.start, isFolder: true, hasLease: false });
    } else if (!isStarted || contains(scope, after)) {
      const page = await listEntries(scope, { after: isStarted ? after : null, order: "asc", limit: PAGE, signal });
      entries.push(...page.entries);
      if (page.more) return { entries: entries.slice(0, PAGE), more: true };
    }
    if (entries.length > PAGE) break;
  }
  return { entries: entries.slice(0, PAGE), more: entries.length > PAGE };
}

export class FolderList {
  /** @type {string[]} The last entry of each earlier page. */
  #cursors = [];
  /** @type {string | null} The last entry of this page, if another page follows. */
  #last = null;
  #request = new AbortController();
  #body = h("div.folder-list", loading());
  #status = h("span.muted.small.num", { role: "status" });
  #previous = button("Previous", { small: true, onclick: () => this.#go(this.#cursors.slice(0, -1)) });
  #next = button("Next", { small: true, onclick: () => this.#last && this.#go([...this.#cursors, this.#last]) });
  #pager = h("div.pager.row", { hidden: true }, this.#previous, this.#next, h("span.grow"), this.#status);
  #filter = input({ "aria-label": "Name starts with", placeholder: "Name starts with", oninput: () => this.#go([]) });

  /**
   * @param {string} prefix
   * @param {import("./changes.js").Changes} changes
   * @param {AbortSignal} signal
   */
  constructor(prefix, changes, signal) {
    this.prefix = prefix;
    this.signal = signal;
    this.element = card({ title: "Contents", actions: this.#filter, flush: true }, this.#body, this.#pager);
    this.reload = throttled(() => this.#load(), 1000, signal);
    changes.subscribe((list) => (!list || list.some(({ key }) => key.startsWith(prefix))) && this.reload(), signal);
    this.reload();
  }

  /** @param {string[]} cursors */
  async #go(cursors) {
    [this.#cursors, this.#last] = [cursors, null];
    if (!await this.#load()) this.reload();
    this.#body.scrollTop = 0;
  }

  /** @returns {Promise<boolean>} False if it should be tried again. */
  async #load() {
    this.#request.abort();
    this.#request = new AbortController();
    const signal = AbortSignal.any([this.#request.signal, this.signal]);
    try {
      const page = await readPage(this.prefix + parseKey(this.#filter.value), this.#cursors.at(-1) ?? null, signal);
      if (signal.aborted) return true;
      if (page.entries.length === 0 && this.#cursors.length > 0) await this.#go([]);
      else this.#draw(page);
      return true;
    } catch (error) {
      if (signal.aborted) return true;
      update(this.#body, errorState(error, this.reload));
      return error instanceof ApiError && [400, 403].includes(error.status);
    }
  }

  /** @param {Entry} entry */
  #row({ path, isFolder, hasLease, revision }) {
    const name = showKey(path.slice(this.prefix.lastIndexOf("/") + 1) || path);
    const href = isFolder ? folderLink(path) : keyLink(path);
    return h(
      "li",
      icon(isFolder ? "folder" : "file"),
      h("a.mono.truncate.grow", { href, title: name, "data-key": href }, name),
      hasLease && badge("Lease"),
      revision && h("span.muted.small.num", { title: "Revision" }, `#${revision}`),
    );
  }

  /** @param {{ entries: Entry[], more: boolean }} page */
  #draw({ entries, more }) {
    const none = this.#filter.value ? "No name starts with this text." : "There are no keys under this prefix.";
    const rows = entries.map((entry) => this.#row(entry));
    update(this.#body, rows.length > 0 ? h("ul", { "aria-label": "Contents" }, rows) : h("p.state.muted", none));
    this.#last = more ? entries.at(-1)?.path ?? null : null;
    this.#previous.disabled = this.#cursors.length === 0;
    this.#next.disabled = !more;
    this.#pager.hidden = this.#previous.disabled && !more;
    fill(this.#status, `Page ${count(this.#cursors.length + 1)}`);
  }
}
