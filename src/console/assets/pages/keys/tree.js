// The model of the tree. Each open folder holds a window of its entries, so memory does not grow with the store.
//
// A watch event only marks the affected window as stale. `refresh` then lists that window again.

import { foldersOf } from "./bytestring.js";
import { contains, prefixScope } from "./scopes.js";
import { listEntries } from "./store.js";

/** @typedef {import("./scopes.js").Scope} Scope */
/** @typedef {import("./store.js").Entry} Entry */
/**
 * @typedef {object} Row
 * @property {string} id
 * @property {"folder" | "key" | "earlier" | "more" | "loading" | "empty" | "error"} kind
 * @property {number} depth
 * @property {string} path
 * @property {number} [nameAt] Where the name begins in `path`.
 * @property {Scope} [scope] Set on a top-level row that represents one of the user's read permissions.
 * @property {Folder} [parent]
 * @property {boolean} [isOpen]
 * @property {boolean} [hasLease]
 */

const PAGE = 200;
const WINDOW = 1000;
/** Beyond this, opening a folder closes the one that was opened first. */
const OPEN_FOLDERS_MAX = 40;
const REVEALED_DEPTH_MAX = 24;

/** One open folder, and the window of it that is loaded. */
export class Folder {
  /** @type {Entry[] | null} */
  entries = null;
  /** @type {string | null} The entry before the window; null if the window begins with the first entry. */
  after = null;
  hasMore = false;
  isStale = false;
  /** @type {unknown} */
  error = null;
  pending = 0;
  #queue = Promise.resolve();

  /**
   * @param {Scope} scope
   * @param {Folder | null} parent
   * @param {Tree} tree
   */
  constructor(scope, parent, tree) {
    this.scope = scope;
    this.parent = parent;
    this.tree = tree;
    this.id = scope.kind === "range" ? `range:${scope.start}` : `folder:${scope.start}`;
  }

  /**
   * Runs one load at a time, so that an older response never replaces a newer one.
   * @param {() => Promise<void>} load
   */
  #enqueue(load) {
    this.pending++;
    this.#queue = this.#queue.then(load).then(() => void (this.error = null), (error) => {
      [this.error, this.isStale] = [error, true];
    }).then(() => {
      this.pending--;
      if (!this.tree.signal.aborted) this.tree.onChange();
    });
    return this.#queue;
  }

  /**
   * @param {string | null} after
   * @param {number} limit
   * @returns {Promise<void>}
   */
  async #load(after, limit) {
    this.isStale = false;
    const options = { after, limit: Math.min(limit, WINDOW), signal: this.tree.signal };
    const { entries, more } = await listEntries(this.scope, { ...options, order: "asc" });
    if (entries.length === 0 && after !== null) return this.#load(null, PAGE);
    [this.after, this.entries, this.hasMore] = [after, entries, more];
  }

  /**
   * Loads a window that begins `lead` entries before `path`.
   * @param {string} path
   * @param {number} lead
   * @param {number} limit
   */
  async #loadBefore(path, lead, limit) {
    const before = await listEntries(this.scope, {
      after: path,
      order: "desc",
      limit: lead + 1,
      signal: this.tree.signal,
    });
    await this.#load(before.entries[lead]?.path ?? null, limit);
  }

  get #length() {
    return this.entries?.length ?? 0;
  }

  reload() {
    return this.#enqueue(() =>
      this.#load(this.after, this.hasMore ? Math.max(this.#length, PAGE) : this.#length + PAGE)
    );
  }

  showMore() {
    return this.#enqueue(() => {
      const lastDropped = this.entries?.[this.#length + PAGE - WINDOW - 1];
      return this.#load(lastDropped?.path ?? this.after, this.#length + PAGE);
    });
  }

  showEarlier() {
    return this.#enqueue(() =>
      this.#loadBefore(this.entries?.[0]?.path ?? this.scope.start, PAGE, this.#length + PAGE)
    );
  }

  /**
   * Moves the window to an entry, unless it is there already.
   * @param {string} path
   */
  showEntry(path) {
    return this.#enqueue(async () => {
      if (this.entries && !this.#spans(path)) await this.#loadBefore(path, 20, PAGE);
    });
  }

  /** @param {string} path */
  #spans(path) {
    return (this.after === null || path > this.after) && (!this.hasMore || path <= (this.entries?.at(-1)?.path ?? ""));
  }

  /**
   * The path of this folder's entry that holds a key.
   * @param {string} key
   */
  entryFor(key) {
    const slash = this.scope.kind === "prefix" ? key.indexOf("/", this.scope.start.length) : -1;
    return slash < 0 ? key : key.slice(0, slash + 1);
  }

  /** @param {import("./changes.js").Change} change */
  note({ key, isDelete, hasLease }) {
    if (this.isStale || !contains(this.scope, key)) return;
    const path = this.entryFor(key);
    if (this.pending === 0 && !this.#spans(path)) return;
    const entry = this.pending === 0 && !isDelete && this.entries?.find((entry) => entry.path === path);
    this.isStale = !entry || (!entry.isFolder && entry.hasLease !== hasLease);
  }

  /**
   * @param {Folder | null} other
   * @returns {boolean}
   */
  isOrHolds(other) {
    return other !== null && (other === this || this.isOrHolds(other.parent));
  }
}

export class Tree {
  /** @type {Map<string, Folder>} The open folders by id, oldest first. */
  open = new Map();
  onChange = () => {};

  /**
   * @param {Scope[]} scopes
   * @param {AbortSignal} signal
   */
  constructor(scopes, signal) {
    this.scopes = scopes;
    this.signal = signal;
    this.showsAll = scopes[0]?.kind === "prefix" && scopes[0].start === "";
    if (scopes.length === 1 && scopes[0].kind !== "key") this.expand(scopes[0], null);
  }

  /**
   * @param {Scope} scope
   * @param {Folder | null} parent
   */
  expand(scope, parent) {
    const folder = new Folder(scope, parent, this);
    const known = this.open.get(folder.id);
    if (known) return known;
    this.open.set(folder.id, folder);
    const oldest = this.open.size > OPEN_FOLDERS_MAX && [...this.open.values()].find((open) => !open.isOrHolds(folder));
    if (oldest) this.collapse(oldest.id);
    folder.reload();
    this.onChange();
    return folder;
  }

  /** @param {string} id */
  collapse(id) {
    const folder = this.open.get(id);
    for (const open of this.open.values()) if (folder?.isOrHolds(open)) this.open.delete(open.id);
    this.onChange();
  }

  /**
   * Opens the folders down to a key or prefix, and moves their windows to it.
   * @param {string} path
   * @param {boolean} isFolder
   */
  async reveal(path, isFolder) {
    const root = this.scopes.find((scope) => contains(scope, path));
    if (!root || root.kind === "key") return;
    const chain = [this.expand(root, null)];
    const below = root.kind === "prefix" ? foldersOf(path).filter((prefix) => prefix.length > root.start.length) : [];
    for (const prefix of below.slice(0, REVEALED_DEPTH_MAX)) {
      chain.push(this.expand(prefixScope(prefix), chain[chain.length - 1]));
    }
    const parents = chain.filter((folder) => !isFolder || folder.scope.start !== path);
    await Promise.all(parents.map((folder) => folder.showEntry(folder.entryFor(path))));
  }

  /** @param {import("./changes.js").Change[] | null} changes Null if anything may have changed. */
  note(changes) {
    for (const folder of this.open.values()) {
      if (changes === null) folder.isStale = true;
      else for (const change of changes) folder.note(change);
    }
  }

  /** Lists the stale windows again, one at a time. Returns whether all of them could be listed. */
  async refresh() {
    for (const folder of [...this.open.values()]) {
      if (folder.isStale && this.open.has(folder.id)) await folder.reload();
    }
    return [...this.open.values()].every((folder) => !folder.error);
  }

  /**
   * @param {Row[]} rows
   * @param {Folder | undefined} parent
   * @param {number} depth
   */
  #addRows(rows, parent, depth) {
    if (!parent) return;
    /** @param {Row["kind"]} kind */
    const add = (kind) => rows.push({ id: `${kind}:${parent.id}`, kind, depth, path: "", parent });
    if (parent.error) add("error");
    else if (!parent.entries) add("loading");
    else if (parent.entries.length === 0) add("empty");
    if (parent.after !== null) add("earlier");
    const nameAt = parent.scope.kind === "prefix" ? parent.scope.start.lastIndexOf("/") + 1 : 0;
    for (const { path, isFolder, hasLease } of parent.entries ?? []) {
      const kind = isFolder ? "folder" : "key";
      const id = `${kind}:${path}`;
      rows.push({ id, kind, depth, path, nameAt, parent, hasLease, isOpen: this.open.has(id) });
      this.#addRows(rows, this.open.get(id), depth + 1);
    }
    if (parent.hasMore) add("more");
  }

  rows() {
    /** @type {Row[]} */
    const rows = [];
    if (this.showsAll) this.#addRows(rows, this.open.get("folder:"), 0);
    for (const scope of this.showsAll ? [] : this.scopes) {
      const id = `${scope.kind === "prefix" ? "folder" : scope.kind}:${scope.start}`;
      const kind = scope.kind === "key" ? "key" : "folder";
      rows.push({ id, kind, depth: 0, path: scope.start, scope, isOpen: this.open.has(id) });
      this.#addRows(rows, this.open.get(id), 1);
    }
    return rows;
  }
}
