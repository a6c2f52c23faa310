// The choices of an undo: its mode, its keys and its rules. Each change of a choice asks for a new preview.

import { h } from "../../lib/dom.js";
import { button, segmented } from "../../ui/controls.js";
import { checkbox, field, input } from "../../ui/forms.js";
import { parseKey, showKey, unpack } from "../keys/bytestring.js";

/** @typedef {{ kind: "time" | "revision", value: number }} Moment */
/** @typedef {"undelete" | "revert" | "rewind"} Mode */
/**
 * @typedef {object} Target
 * @property {string} name A key or a prefix.
 * @property {boolean} isKey
 * @property {Moment} moment
 * @property {import("./change-search.js").ChangeEvent} [event] The chosen change, which follows the moment.
 */

const LABELS = { undelete: "Deleted keys", revert: "This change", rewind: "All since" };

/**
 * The modes that suit a change, the default first.
 * @param {Target["event"]} event
 * @returns {Mode[]}
 */
function modesOf(event) {
  // Other clients write between the revisions of a mass delete, so those revisions are never reverted as a whole.
  if (!event?.puts || event.first_revision < event.revision) return ["undelete", "rewind"];
  return event.deletes ? ["revert", "undelete", "rewind"] : ["revert", "rewind"];
}

export class UndoChoice {
  isAllOrNothing = true;
  #reattaches = false;
  #prefix = input({ class: "mono", placeholder: "All keys" });
  #ttl = input({ placeholder: "10m" });

  /**
   * @param {Target} target
   * @param {() => unknown} onChange
   */
  constructor(target, onChange) {
    this.target = target;
    this.onChange = onChange;
    this.mode = modesOf(target.event)[0];
    this.#prefix.value = showKey(target.name);
  }

  /** The key or the prefix. */
  get keys() {
    return unpack(this.target.isKey ? this.target.name : parseKey(this.#prefix.value));
  }

  /** The parameters of every request, except for the moment. An older node rejects them instead of rewinding. */
  get query() {
    return {
      [this.target.isKey ? "key" : "prefix"]: this.keys,
      mode: this.mode,
      through_revision: this.mode === "rewind" ? null : this.target.event?.revision,
      live_leases: this.#reattaches ? "reattach" : "skip",
      all_or_nothing: this.isAllOrNothing,
      lease_ttl: this.#ttl.value.trim() || null,
    };
  }

  /** @param {number} revision The revision of the moment. */
  describe(revision) {
    if (this.mode === "rewind") return `This undoes every change here after revision ${revision}, by any client.`;
    if (this.mode === "revert") return `This reverts revision ${revision + 1}, and keeps all other changes.`;
    const keys = this.target.event ? "this change deleted" : `existed at revision ${revision} and are missing now`;
    return `This brings back the keys that ${keys}. No existing key is changed.`;
  }

  modeControl() {
    const modes = modesOf(this.target.event).map((value) => ({ value, label: LABELS[value] }));
    return h(
      "div",
      segmented("What to undo", modes, this.mode, (mode) => {
        this.mode = mode;
        this.onChange();
      }),
    );
  }

  /**
   * @param {Record<string, number>} counts The actions of the preview.
   * @param {() => void} onEdit Called when a text no longer matches the preview.
   */
  controls(counts, onEdit) {
    /** @type {(label: string, checked: boolean, toggle: () => unknown) => HTMLElement} */
    const option = (label, checked, toggle) => {
      const onchange = () => {
        toggle();
        this.onChange();
      };
      return checkbox(label, { checked, onchange }).element;
    };
    /** @param {Event} event */
    const onsubmit = (event) => {
      event.preventDefault();
      this.onChange();
    };
    const fields = [
      !this.target.isKey && field("Only keys under", this.#prefix),
      Boolean(counts.lease_ended || this.#ttl.value) && field("TTL for keys whose lease has ended", this.#ttl),
    ].filter(Boolean);
    return [
      fields.length > 0 &&
      h("form.change-form", { onsubmit, oninput: onEdit }, fields, button("Preview again", { type: "submit" })),
      Boolean(counts.detached || this.#reattaches) &&
      option("Attach keys to their live leases again", this.#reattaches, () => this.#reattaches = !this.#reattaches),
      option("All or nothing", this.isAllOrNothing, () => this.isAllOrNothing = !this.isAllOrNothing),
    ];
  }
}
