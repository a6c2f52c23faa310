// The Keys page. Its routes:
//
//   #/keys?prefix=P                            a prefix; without P, all keys
//   #/keys?key=K[&tab=history[&from=R][&to=R]]   a key, or the diff of two of its revisions
//   #/keys?new=P                               a new key under P
//   #/keys?search=TEXT                         a search

import { fill, h } from "../../lib/dom.js";
import { messageOf } from "../../lib/errors.js";
import { href, navigate } from "../../lib/router.js";
import { shortcut } from "../../lib/shortcuts.js";
import { button, dot } from "../../ui/controls.js";
import { card, pageHeader } from "../../ui/layout.js";
import { empty } from "../../ui/states.js";
import { folderLink, foldersOf, keyLink, parseKey, showKey } from "./bytestring.js";
import { Changes, throttled } from "./changes.js";
import { Editor } from "./editor.js";
import { folderView } from "./folder-view.js";
import { KeyView } from "./key-view.js";
import { canCreateUnder, contains, readableScopes } from "./scopes.js";
import { Sidebar } from "./sidebar.js";
import { ABSENT } from "./store.js";
import { Tree } from "./tree.js";

/** @typedef {import("../../lib/router.js").Page} Page */

/** How often the parts of the tree that the watch does not cover are listed again. */
const UNWATCHED_REFRESH_MS = 10_000;

const STATES = /** @type {const} */ ({
  connecting: ["neutral", "Connecting…"],
  live: ["ok", "Live"],
  no_leader: ["warn", "No leader"],
  reconnecting: ["warn", "Reconnecting…"],
  overloaded: ["warn", "Skipping changes"],
  failed: ["bad", "Not live"],
});

/** @param {Changes} changes */
function watchStatus(changes) {
  const element = h("span.freshness.watch-state", { role: "status" });
  changes.onState = () => {
    const [tone, text] = STATES[changes.state];
    element.title = changes.error ? messageOf(changes.error) : "";
    fill(element, dot(tone), text);
  };
  changes.onState();
  return element;
}

class KeysPage {
  /** @type {KeyView | null} */
  keyView = null;
  /** @type {Editor | null} */
  creator = null;
  /** The prefix that the "New key" form is prefilled with. */
  folder = "";
  #view = new AbortController();
  #detail = h("div.keys-detail");

  /** @param {Page} page */
  constructor(page) {
    const { signal } = this.page = page;
    this.tree = new Tree(readableScopes(), signal);
    this.changes = new Changes(signal);
    this.sidebar = new Sidebar(this.tree, signal);
    this.layout = h("div.keys-layout", this.sidebar.element, this.#detail);
    const refresh = throttled(() => this.tree.refresh(), 500, signal);
    this.changes.subscribe((list) => {
      this.tree.note(list);
      refresh();
    }, signal);
    const timer = setInterval(() => {
      const isCovered = this.tree.scopes.length <= 1 && this.changes.state !== "failed";
      if (!isCovered && !document.hidden) this.changes.invalidate();
    }, UNWATCHED_REFRESH_MS);
    page.onLeave(() => clearInterval(timer));
  }

  get editor() {
    return this.creator ?? this.keyView?.editor ?? null;
  }

  /** Ends the work of the current detail view, and returns the signal of the next. */
  #nextView() {
    this.#view.abort();
    this.#view = new AbortController();
    this.keyView = this.creator = null;
    return AbortSignal.any([this.#view.signal, this.page.signal]);
  }

  /** @param {string} prefix */
  #create(prefix) {
    const onClose = (/** @type {string | null} */ key) => {
      this.creator = null;
      this.changes.invalidate();
      navigate(key === null ? folderLink(this.folder) : keyLink(key), { replace: true });
    };
    this.creator = new Editor({ key: prefix, isNew: true, base: ABSENT }, onClose, this.#nextView());
    fill(this.#detail, h("section.card.detail.stack", h("h2", "New key"), this.creator.element));
    this.creator.focus();
  }

  route() {
    const { query } = this.page;
    const mode = query.get("key") ? "key" : query.has("new") ? "new" : "prefix";
    const path = parseKey(query.get(mode) ?? "");
    const { scopes } = this.tree;
    const scope = scopes.find((scope) => contains(scope, path)) ?? this.changes.scope ?? scopes[0];
    if (scope) this.changes.follow(scope);
    this.folder = mode === "key" ? foldersOf(path).at(-1) ?? "" : path;
    this.layout.dataset.mode = mode;
    this.page.setTitle(mode === "new" ? "New key" : showKey(path).slice(0, 100) || "Keys");
    if (mode === "new") this.#create(path);
    else if (mode === "prefix") fill(this.#detail, folderView(path, this.changes, this.#nextView()));
    else {
      if (this.keyView?.key !== path) {
        this.keyView = new KeyView(path, this.changes, this.#nextView());
        fill(this.#detail, this.keyView.element);
        scrollTo(0, 0);
      }
      this.keyView.route(query);
    }
    if (query.has("search")) this.sidebar.find(query.get("search") ?? "");
    this.sidebar.select(mode === "key" ? "key" : "folder", path);
  }
}

/** @param {Page} page */
export function render(page) {
  const keys = new KeysPage(page);
  const canRead = keys.tree.scopes.length > 0;
  const create = () => navigate(href(["keys"], { new: canCreateUnder(keys.folder) ? showKey(keys.folder) : "" }));
  const actions = [
    canRead && watchStatus(keys.changes),
    canRead && canCreateUnder("") && button("New key", { icon: "plus", kind: "primary", onclick: create }),
  ];
  page.root.append(pageHeader("Keys", { actions }));
  if (!canRead) {
    const text = "None of your roles has the read permission on any key. Ask an administrator for it.";
    return page.root.append(card({}, empty("No keys to show", text, { icon: "lock" })));
  }
  page.root.append(keys.layout);
  page.onRoute(() => keys.route());
  page.guard(() => keys.editor?.isDirty ?? false);
  shortcut("/", "Search keys", () => keys.sidebar.input.select(), page.signal);
  shortcut("e", "Edit the key", () => keys.keyView?.editIfAllowed(), page.signal);
  keys.route();
}
