// The detail view of a key: metadata, value or history, and the editor. It reloads when the watch reports a change.

import { get, isAbort } from "../../lib/api.js";
import { fill, h, update } from "../../lib/dom.js";
import { messageOf } from "../../lib/errors.js";
import { count, sentence, size } from "../../lib/format.js";
import { poll } from "../../lib/poll.js";
import { href, navigate } from "../../lib/router.js";
import { button, tabs } from "../../ui/controls.js";
import { empty, errorState, loading, notice } from "../../ui/states.js";
import { countdown } from "../leases/countdown.js";
import { keyLink, unpack } from "./bytestring.js";
import { throttled } from "./changes.js";
import { confirmDeleteKey } from "./deletion.js";
import { Editor } from "./editor.js";
import { History } from "./history.js";
import { pathHeading, readOnlyBadge, writtenAt } from "./parts.js";
import { whyReadOnly } from "./scopes.js";
import { ABSENT, readKey } from "./store.js";
import { valueView } from "./value-view.js";

/** @typedef {import("./store.js").Version} Version */

export class KeyView {
  /** @type {Version | null} */
  #current = null;
  /** @type {Editor | null} */
  editor = null;
  /** @type {History | null} */
  #history = null;
  /** @type {import("./value-view.js").Choices} */
  #choices = {};
  /** What the body shows, so that it is not drawn again without a change. */
  #shown = "";
  #lease = { id: /** @type {string | null} */ (null), element: h("span"), poll: new AbortController() };
  #actions = h("div.row");
  #facts = h("dl.key-facts");
  #banner = h("div");
  #tabs = h("div");
  #body = h("div", loading());

  /**
   * @param {string} key
   * @param {import("./changes.js").Changes} changes
   * @param {AbortSignal} signal
   */
  constructor(key, changes, signal) {
    this.key = key;
    this.changes = changes;
    this.signal = signal;
    const header = h("div.detail-header", pathHeading(key), this.#actions);
    this.element = h("section.card.detail.stack", header, this.#facts, this.#banner, this.#tabs, this.#body);
    this.reload = throttled(() => this.#load(), 300, signal);
    changes.subscribe((list) => (!list || list.some((change) => change.key === key)) && this.reload(), signal);
    this.reload();
  }

  /** @param {URLSearchParams} query */
  route(query) {
    this.editor = null;
    if (query.get("tab") !== "history") this.#history = null;
    else if (!this.#history) {
      this.#history = new History(this.key, () => this.changes.invalidate(), this.signal);
      this.#history.load();
    }
    this.#history?.choose(query);
    this.#draw();
  }

  async #load() {
    try {
      const before = this.#current;
      this.#current = await readKey(this.key, this.signal, before);
      this.#draw();
      if (before && before.revision !== this.#current.revision) await this.#history?.load();
      return true;
    } catch (error) {
      if (isAbort(error)) return true;
      if (this.#current) fill(this.#banner, notice("warn", "This may be out of date", sentence(messageOf(error))));
      else if (!this.editor) update(this.#body, errorState(error, this.reload));
      const { status } = /** @type {import("../../lib/api.js").ApiError} */ (error);
      return status === 400 || status === 403;
    }
  }

  edit() {
    const edit = { key: this.key, isNew: false, base: this.#current ?? ABSENT };
    const editor = this.editor = new Editor(edit, async (savedKey) => {
      // Reading first keeps the old value from showing for a moment.
      if (savedKey !== null) await this.#load();
      if (this.editor !== editor) return;
      this.editor = null;
      this.#draw();
      this.changes.invalidate();
      this.#actions.querySelector("button")?.focus();
      if (this.#history && savedKey !== null) navigate(keyLink(this.key));
    }, this.signal);
    this.#shown = "editor";
    fill(this.#body, editor.element);
    this.#draw();
    editor.focus();
  }

  /** For the keyboard shortcut. The conditions match those for showing the Edit button. */
  editIfAllowed() {
    if (this.#current?.exists && !this.editor && whyReadOnly(this.key) === null) this.edit();
  }

  /** @param {string | null} id */
  #followLease(id) {
    const lease = this.#lease;
    if (id === lease.id) return;
    lease.id = id;
    lease.poll.abort();
    if (id === null) return;
    lease.poll = new AbortController();
    fill(lease.element, "–");
    poll((signal) => get(`/v1/leases/${id}`, { query: { key: unpack(this.key) }, signal }), {
      signal: AbortSignal.any([lease.poll.signal, this.signal]),
      intervalMs: 3000,
      onData: (info) => fill(lease.element, countdown(info.remaining_seconds, info.ttl_seconds, Date.now())),
      onError: () => fill(lease.element, "–"),
    });
  }

  /** @param {Version} current */
  #drawHeader(current) {
    const readOnly = whyReadOnly(this.key);
    const remove = async () => {
      await confirmDeleteKey(this.key, this.#current ?? current);
      this.changes.invalidate();
    };
    update(
      this.#actions,
      readOnly ? readOnlyBadge(readOnly) : !this.editor && current.exists && [
        button("Edit", { icon: "edit", onclick: () => this.edit(), key: "edit" }),
        button("Delete", { icon: "trash", onclick: remove, key: "delete" }),
      ],
    );
    this.#followLease(current.lease);
    /** @type {(label: string, value: import("../../lib/dom.js").Child) => HTMLElement} */
    const fact = (label, value) => h("div", h("dt", label), h("dd", value));
    fill(
      this.#facts,
      current.exists && [
        fact("Revision", current.revision),
        fact("Create revision", current.createRevision),
        fact("Version", count(current.version)),
        fact("Size", size(current.size)),
        fact("Written", writtenAt(current)),
        current.lease !== null && [
          fact("Lease", h("a.mono", { href: href(["leases"], { id: current.lease }) }, current.lease)),
          fact("Time left", this.#lease.element),
        ],
      ],
    );
  }

  /** @param {Version} current */
  #absent({ revision }) {
    const create = whyReadOnly(this.key) === null &&
      button("Create this key", { icon: "plus", onclick: () => this.edit() });
    const text = revision > 0 && `It was deleted in revision ${revision}. Its history has the earlier values.`;
    return empty("This key does not exist", text, { icon: "file", action: create });
  }

  #draw() {
    const [current, editor, history] = [this.#current, this.editor, this.#history];
    if (!current) return;
    this.#drawHeader(current);
    editor?.noteRevision(current.revision);
    fill(this.#banner);
    const links = [
      { label: "Value", href: keyLink(this.key), current: !history },
      { label: "History", href: keyLink(this.key, { tab: "history" }), current: Boolean(history) },
    ];
    update(this.#tabs, !editor && tabs(links));
    const shown = editor ? "editor" : history ? "history" : `value ${current.revision}`;
    if (shown === this.#shown) return;
    this.#shown = shown;
    const [scrolled, focused] = [this.#body.querySelector(".code")?.scrollTop ?? 0, document.activeElement];
    const hadFocus = this.#body.contains(focused);
    fill(
      this.#body,
      history?.element ?? (current.exists ? valueView(this.key, current.value, this.#choices) : this.#absent(current)),
    );
    const code = this.#body.querySelector(".code");
    if (history || !(code instanceof HTMLElement)) return;
    code.scrollTop = scrolled;
    if (hadFocus) code.focus({ preventScroll: true });
  }
}
