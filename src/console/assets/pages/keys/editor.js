// Creates or edits a key. The draft stays in the editor until it is known to be saved, or the user discards it.

import { equal } from "../../lib/bytes.js";
import { fill, h } from "../../lib/dom.js";
import { sentence, size } from "../../lib/format.js";
import { session } from "../../lib/session.js";
import { button, segmented, whileBusy } from "../../ui/controls.js";
import { confirm } from "../../ui/dialog.js";
import { field, input } from "../../ui/forms.js";
import { errorNotice, notice } from "../../ui/states.js";
import { reportWrite, toast } from "../../ui/toast.js";
import { pack, parseKey, showKey, unpack } from "./bytestring.js";
import { throttled } from "./changes.js";
import { diffView } from "./diff-view.js";
import { merge } from "./diff.js";
import { rejection } from "./parts.js";
import { whyReadOnly } from "./scopes.js";
import { hasNoUrl, isConflict, putKey, readKey } from "./store.js";
import { confirmSyntax } from "./syntax.js";
import { ValueField } from "./value-field.js";
import { valueView } from "./value-view.js";

/** @typedef {import("../../lib/api.js").WriteResult} WriteResult */
/** @typedef {import("./store.js").Version} Version */
/** @typedef {{ key: string, isNew: boolean, base: Version }} Edit */

const KEY_BYTES_MAX = 4096;
const PANES = /** @type {const} */ ([
  { value: "changes", label: "Changes" },
  { value: "base", label: "Base" },
  { value: "theirs", label: "Theirs" },
  { value: "mine", label: "Mine" },
]);

export class Editor {
  /** @type {Version | null} The version that another client wrote after `base`. */
  #theirs = null;
  /** @type {typeof PANES[number]["value"]} */
  #pane = "changes";
  #isReviewing = false;
  /** Whether a save had an unknown outcome. It may still be applied, whatever a later one returns. */
  #isInDoubt = false;
  /** @type {{ key: string, value: Uint8Array, base: Version, ttl: string, retry: () => Promise<WriteResult> } | null} */
  #unsettled = null;
  #isSending = false;
  /** Aborts a save that still waits for its syntax check. */
  #check = new AbortController();
  #moved = h("span.text-warn.small", { role: "status" });
  #conflict = h("div.stack-s.conflict");
  #comparison = h("div.comparison");
  #review = h("div");
  #doubt = h("div");
  #message = h("div");
  #reviewButton = button("Review changes", {
    kind: "ghost",
    onclick: () => {
      this.#isReviewing = !this.#isReviewing;
      this.#compare();
    },
  });
  #save = button("Save", { kind: "primary", onclick: () => this.#submit() });

  /**
   * @param {Edit} edit
   * @param {(savedKey: string | null) => void} onClose
   * @param {AbortSignal} signal
   */
  constructor(edit, onClose, signal) {
    this.isNew = edit.isNew;
    this.base = edit.base;
    this.onClose = onClose;
    this.signal = signal;
    this.originalKey = edit.key;
    this.name = input({ class: "mono", value: showKey(edit.key), oninput: () => this.#setConflict(null) });
    this.ttl = input({ placeholder: "Never" });
    const onInput = throttled(() => this.#compare(), 400, signal);
    this.field = new ValueField(edit.base.value, { fileName: () => this.key, onInput });
    this.name.addEventListener("input", () => this.field.highlight());
    this.element = h(
      "div.stack.editor",
      this.isNew && h(
        "div.new-key",
        field("Key", this.name, "Separate folders with /. Write any other byte as \\xNN, and a backslash as \\\\."),
        field("Expires after", this.ttl, "Such as 30s or 12h."),
      ),
      this.#conflict,
      this.field.element,
      this.#review,
      this.#doubt,
      this.#message,
      h(
        "div.row",
        this.#save,
        button("Cancel", { onclick: () => this.#cancel() }),
        !this.isNew && this.#reviewButton,
        this.#moved,
      ),
    );
    this.element.addEventListener("keydown", (event) => {
      if (event.key !== "Enter" || !(event.ctrlKey || event.metaKey)) return;
      event.preventDefault();
      // Overwriting another client's change takes a deliberate click.
      if (!this.#theirs) whileBusy(this.#save, () => this.#submit());
    });
  }

  get key() {
    return this.isNew ? parseKey(this.name.value) : this.originalKey;
  }

  get isDirty() {
    return this.field.isInvalid || this.key !== this.originalKey || !equal(this.field.draft.bytes(), this.base.value);
  }

  /**
   * Warns early that saving will conflict.
   * @param {number} revision The key's current revision.
   */
  noteRevision(revision) {
    const mayBeOwn = this.#isInDoubt || this.#isSending;
    const hasMoved = revision > (this.#theirs ?? this.base).revision && !mayBeOwn;
    fill(this.#moved, hasMoved && `Changed by another client in revision ${revision}. Save shows both changes first.`);
  }

  focus() {
    if (!this.isNew) return this.field.focus();
    this.name.focus();
    this.name.setSelectionRange(this.name.value.length, this.name.value.length);
  }

  async #cancel() {
    this.#check.abort();
    const body = this.#isInDoubt
      ? "The last save may or may not have been applied."
      : "Your changes have not been saved.";
    if (this.isDirty && !await confirm({ title: "Discard changes?", body, confirmLabel: "Discard", danger: true })) {
      return;
    }
    this.onClose(null);
  }

  /** Why the draft can't be sent; null if it can. */
  #objection() {
    const [key, bytes, limit] = [this.key, this.field.draft.size, session.valueBytesMax];
    if (key === "") return "Enter a key.";
    if (key.length > KEY_BYTES_MAX) return `The key has ${key.length} bytes. At most ${KEY_BYTES_MAX} are allowed.`;
    if (this.ttl.value && hasNoUrl(key)) return `The console can't give the key "${key}" an expiry.`;
    if (this.field.isInvalid) return "Correct the value first.";
    if (limit && bytes > limit) return `The value has ${bytes} bytes. At most ${limit} (${size(limit)}) are allowed.`;
    return whyReadOnly(key);
  }

  /**
   * Repeats a save of unknown outcome under its idempotency key, as long as it is the same write.
   * @param {string} key
   * @param {Uint8Array} value
   * @param {Version} base
   */
  async #send(key, value, base) {
    const [last, ttl] = [this.#unsettled, this.ttl.value.trim()];
    const isSame = last && last.key === key && last.base === base && last.ttl === ttl && equal(last.value, value);
    const result = await (isSame ? last.retry() : putKey(key, value, base, ttl));
    this.#unsettled = result.retry && { key, value, base, ttl, retry: result.retry };
    return result;
  }

  async #submit() {
    const objection = this.#objection();
    fill(this.#message, objection && notice("bad", "Not sent", objection));
    const [key, value, base] = [this.key, this.field.draft.bytes(), this.#theirs ?? this.base];
    if (objection) return;
    this.field.lock(true);
    this.#check = new AbortController();
    const isConfirmed = await confirmSyntax(
      key,
      this.base.value,
      value,
      AbortSignal.any([this.signal, this.#check.signal]),
    );
    this.field.lock(false);
    if (!isConfirmed || !this.element.isConnected) return;
    if (base.exists && !this.#isInDoubt && equal(value, base.value)) return this.#finish(key, value, "Nothing to save");
    this.field.lock(this.#isSending = true);
    const result = await this.#send(key, value, base);
    if (result.outcome !== "committed" || isConflict(result)) this.field.lock(this.#isSending = false);
    if (isConflict(result)) return this.#onConflict(key, value);
    if (result.outcome === "rejected" && !this.signal.aborted) return fill(this.#message, rejection(result.error));
    if (result.outcome === "unknown" && !this.signal.aborted) {
      this.#isInDoubt = true;
      const advice =
        "The value may have been saved, or may still be. Saving again is safe: it overwrites no other change.";
      return fill(this.#doubt, notice("warn", "Outcome unknown", `${sentence(result.error?.message ?? "")} ${advice}`));
    }
    if (reportWrite({ ...result, retry: null }, base.exists ? "Key saved" : "Key created")) this.#finish(key, value);
  }

  /**
   * @param {string} key
   * @param {Uint8Array} value
   * @param {string} [message]
   */
  #finish(key, value, message) {
    if (message) toast(message);
    if (this.signal.aborted) return;
    if (equal(value, this.field.draft.bytes())) return this.onClose(key);
    // The user loaded a file into the draft while the save was in flight.
    this.field.lock(this.#isSending = false);
    fill(this.#message, notice("info", "The draft has changed since it was saved"));
  }

  /**
   * @param {string} key
   * @param {Uint8Array} value
   */
  async #onConflict(key, value) {
    if (this.signal.aborted) return toast("Not saved: another client changed the key", { tone: "bad" });
    try {
      const theirs = await readKey(key, this.signal);
      if (theirs.exists && equal(theirs.value, value) && (this.#isInDoubt || !this.isNew)) {
        return this.#finish(key, value, "The key has your value");
      }
      this.#setConflict(theirs);
      this.#conflict.scrollIntoView({ block: "nearest" });
    } catch (error) {
      const text = "The key has changed, and its new value could not be read. Save again to compare.";
      fill(this.#message, h("div.stack-s", notice("warn", "Conflict", text), errorNotice(error)));
    }
  }

  /** @param {Version} theirs */
  #describe(theirs) {
    const lease = !theirs.exists && this.base.lease !== null && " A new key will have no lease, and will not expire.";
    const what = !theirs.exists
      ? "This key was deleted while you were editing it."
      : this.base.exists
      ? `This key was changed in revision ${theirs.revision}, after you opened revision ${this.base.revision}.`
      : "This key already exists.";
    return [what, " Your draft is kept below.", lease];
  }

  /** @param {Version | null} theirs */
  #setConflict(theirs) {
    this.#theirs = theirs;
    this.#reviewButton.hidden = theirs !== null;
    fill(this.#moved);
    fill(this.#save, !theirs ? "Save" : theirs.exists ? "Overwrite theirs" : "Create the key again");
    this.#save.classList.toggle("danger", Boolean(theirs?.exists));
    if (!theirs) return fill(this.#conflict);
    const canMerge = theirs.exists && this.base.exists;
    fill(
      this.#conflict,
      h("div", { role: "alert" }, notice("warn", "Conflict", this.#describe(theirs))),
      h(
        "div.spread",
        segmented("Conflict", PANES, this.#pane, (pane) => {
          this.#pane = pane;
          this.#compare();
        }),
        canMerge && button("Merge both changes", { small: true, onclick: () => this.#merge(theirs) }),
      ),
      this.#comparison,
    );
    this.#compare();
  }

  /** @param {Version} theirs */
  #merge(theirs) {
    const merged = this.field.isInvalid
      ? null
      : merge(pack(this.base.value), pack(theirs.value), pack(this.field.draft.bytes()));
    if (merged === null) {
      const text = "Both changed the same lines. Copy what you need into your draft, then overwrite theirs.";
      fill(this.#message, notice("warn", "Not merged", text));
      return this.#message.scrollIntoView({ block: "nearest" });
    }
    [this.base, this.#isReviewing] = [theirs, true];
    this.#setConflict(null);
    this.field.load(unpack(merged));
    this.#save.focus();
    fill(
      this.#message,
      notice("info", "Merged, not saved yet", "The draft now has both changes. Review it, then save."),
    );
  }

  #compare() {
    const [theirs, base] = [this.#theirs, this.base.value];
    if (!theirs && !this.#isReviewing) return fill(this.#review);
    const mine = this.field.draft.bytes();
    fill(this.#review, !theirs && diffView(base, mine, `Revision ${this.base.revision} → your draft`));
    if (!theirs) return;
    const theirTitle = theirs.exists ? `Theirs: revision ${theirs.revision}` : "Theirs: deleted";
    fill(
      this.#comparison,
      this.#pane === "changes"
        ? [diffView(base, theirs.value, theirTitle), diffView(base, mine, "Mine: your draft")]
        : valueView(this.key, { base, theirs: theirs.value, mine }[this.#pane]),
    );
  }
}
