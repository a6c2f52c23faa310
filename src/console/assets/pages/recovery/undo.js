// The dialog that previews an undo and writes it. The node plans and guards each batch, so any batch can be repeated.

import { ApiError, get, write } from "../../lib/api.js";
import { toText } from "../../lib/bytes.js";
import { fill, h } from "../../lib/dom.js";
import { count, plural, sentence } from "../../lib/format.js";
import { href } from "../../lib/router.js";
import { canWrite, canWritePrefix, isAdmin } from "../../lib/session.js";
import { button, meter } from "../../ui/controls.js";
import { openDialog } from "../../ui/dialog.js";
import { errorNotice, loading, notice } from "../../ui/states.js";
import { toast } from "../../ui/toast.js";
import { showKey } from "../keys/bytestring.js";
import { textOf } from "./points.js";
import { UndoChoice } from "./undo-choice.js";
import { actionGroups, fullList, Totals } from "./undo-plan.js";

/** @typedef {import("./undo-choice.js").Target} Target */

const TIMEOUT_MS = 30_000;

class UndoDialog {
  #body = h("div.stack");
  #actions = h("div.row");
  #closed = new AbortController();
  /** @type {import("../../lib/api.js").Query} */
  #query = {};
  #planned = new Totals();
  #written = new Totals();
  /** @type {string | null} The next batch. */
  #cursor = null;
  /** Whether an attempt of the next batch may have been applied. */
  #isUnknown = false;
  /** @type {Promise<void> | null} */
  #writing = null;

  /**
   * @param {Target} target
   * @param {() => unknown} onUndone
   */
  constructor(target, onUndone) {
    this.target = target;
    this.choice = new UndoChoice(target, () => this.preview());
    this.dialog = openDialog({
      title: h("span.wrap", target.isKey ? `Put back ${showKey(target.name)}` : "Put back keys"),
      body: this.#body,
      actions: this.#actions,
      wide: true,
      onClose: () => {
        this.#closed.abort();
        this.#writing?.then(onUndone);
      },
    });
  }

  /**
   * @param {import("../../lib/dom.js").Child} body
   * @param {string} closeLabel
   * @param {HTMLElement | false} [action]
   */
  #show(body, closeLabel, action) {
    const close = button(closeLabel, { onclick: this.dialog.close });
    fill(this.#body, body);
    fill(this.#actions, close, action);
    close.focus({ preventScroll: true });
  }

  /** @param {unknown} error */
  #problem(error) {
    if (!(error instanceof ApiError && error.code === "revision_compacted")) return errorNotice(error);
    const prefix = this.target.isKey ? "" : toText(this.choice.keys) ?? "";
    const link = href(["recovery"], { prefix, point: textOf(this.target.moment) });
    const change = this.choice.mode === "revert" ? `--change ${this.target.event?.revision} ` : "";
    return notice(
      "warn",
      "The history does not reach back to this moment",
      h(
        "p",
        "An administrator can restore it from an archive, with ",
        h("code", `quorate restore ${change}--prefix`),
        ".",
      ),
      isAdmin() && h("a", { href: link }, "Get the restore command"),
    );
  }

  async preview() {
    const { kind, value } = this.target.moment;
    this.#planned = new Totals();
    this.#show(loading("Comparing…"), "Cancel");
    try {
      const options = this.choice.query;
      this.#query = { ...options, [kind === "time" ? "to_unix_ms" : "to_revision"]: value };
      /** @type {import("../../lib/api.js").Json[]} */
      let [first, page] = [];
      do {
        const query = { ...this.#query, summary: true, cursor: page?.next_cursor };
        page = await get("/v1/undo", { query, signal: this.#closed.signal, timeoutMs: TIMEOUT_MS });
        first ??= page;
        this.#query = { ...options, to_revision: page.to_revision, preview_revision: page.preview_revision };
        this.#planned.add(page);
        fill(this.#body, loading(`Comparing… ${plural(this.#planned.writes, "key")} so far`));
      } while (page.next_cursor);
      this.#showPlan(first, await this.#splitsTransaction());
    } catch (error) {
      this.#show(
        [this.#problem(error), this.choice.controls({}, () => {})],
        "Close",
        button("Try again", { onclick: () => this.preview() }),
      );
    }
  }

  /**
   * Why the preview can't be written as all or nothing; null if it can, or need not.
   * @param {boolean} isSingleTransaction
   */
  #obstacle(isSingleTransaction) {
    const { writes, conflicts } = this.#planned;
    if (!this.choice.isAllOrNothing || writes === 0) return null;
    if (conflicts > 0) {
      const advice =
        'To revert only the other keys, clear "All or nothing". Keys that belong together may then disagree.';
      return notice("warn", `${plural(conflicts, "key")} of this change cannot be put back`, advice);
    }
    const advice = 'Clear "All or nothing" to write several transactions.';
    return isSingleTransaction ? null : notice("warn", "Too large for one transaction", advice);
  }

  /** Whether the reverted revision also changed readable keys that are not selected. */
  async #splitsTransaction() {
    if (this.choice.mode !== "revert") return false;
    const revision = this.target.event?.revision;
    /** @param {Uint8Array | null} prefix */
    const changes = async (prefix) => {
      const query = { prefix, from_revision: revision, to_revision: revision };
      const [event] = (await get("/v1/changes", { query, signal: this.#closed.signal })).events;
      return event ? event.puts + event.deletes : 0;
    };
    return await changes(null) > (this.target.isKey ? 1 : await changes(this.choice.keys));
  }

  /**
   * @param {{ single_transaction: boolean, approximate: boolean, to_revision: number }} first The first page.
   * @param {boolean} isSplit
   */
  #showPlan({ single_transaction, approximate, to_revision }, isSplit) {
    const { writes, counts } = this.#planned;
    const { signal } = this.#closed;
    const mayWrite = (this.target.isKey ? canWrite : canWritePrefix)(this.choice.keys);
    const obstacle = this.#obstacle(single_transaction);
    const rule = this.choice.isAllOrNothing
      ? "If a key to be written changes after this preview, nothing is written."
      : "A key that changes after this preview is skipped, and the others are written.";
    const batches = !single_transaction && " It may take several transactions, so clients can see it partly done.";
    const action = writes > 0 && mayWrite && !obstacle && this.#writeButton(`Put back ${plural(writes, "key")}`);
    const body = [
      this.choice.modeControl(),
      h("p", this.choice.describe(to_revision), writes > 0 && !obstacle && [" ", rule, batches]),
      writes === 0 && notice("info", "Nothing to put back", "No key would be written."),
      obstacle,
      isSplit && notice("warn", "This revision also changed other keys", "To revert all of it, use a shorter prefix."),
      approximate && notice("warn", "", "This may also undo changes from before that time. Pick a revision instead."),
      !mayWrite && notice("warn", "", "You do not have the write permission on all of these keys."),
      actionGroups(this.#planned, this.#query, signal),
      fullList(this.#planned, this.#query, signal),
      this.choice.controls(counts, () => action && action.setAttribute("disabled", "")),
    ];
    this.#show(body, "Cancel", action);
  }

  /** @param {string} label */
  #writeButton(label) {
    const kind = this.#planned.counts.delete ? "danger" : "primary";
    return button(label, { kind, onclick: () => this.#writing = this.#write() });
  }

  get #done() {
    const repeated = (this.#written.counts.already_restored ?? 0) - (this.#planned.counts.already_restored ?? 0);
    return this.#written.writes + Math.max(repeated, 0);
  }

  get #progress() {
    return `${count(this.#done)} of ${plural(this.#planned.writes, "key")} confirmed as put back.`;
  }

  async #write() {
    const { signal } = this.#closed;
    this.#show(null, "Stop");
    do {
      if (signal.aborted) return toast("Undo stopped", { tone: "warn", detail: this.#progress });
      fill(this.#body, meter(this.#done / this.#planned.writes), h("p", { role: "status" }, this.#progress));
      const query = { ...this.#query, cursor: this.#cursor };
      const result = await write("POST", "/v1/undo", { query, timeoutMs: TIMEOUT_MS });
      if (result.outcome !== "committed") return this.#interrupted(result);
      this.#written.add(result.data);
      [this.#cursor, this.#isUnknown] = [result.data.next_cursor, false];
    } while (this.#cursor);
    if (this.#done >= this.#planned.writes) {
      toast(`${plural(this.#done, "key")} put back`);
      return this.dialog.close();
    }
    const title = "Some keys were left alone";
    if (signal.aborted) return toast(title, { tone: "warn", detail: this.#progress });
    this.#show(
      [notice("warn", title, this.#progress), actionGroups(this.#written, this.#query, signal, true)],
      "Close",
    );
  }

  /** @param {import("../../lib/api.js").WriteResult} result */
  #interrupted({ outcome, error }) {
    // A rejected repeat says nothing about the attempt before it.
    this.#isUnknown ||= outcome !== "rejected";
    if (this.choice.isAllOrNothing && error?.code === "conflict" && !this.#closed.signal.aborted) {
      const problem = this.#isUnknown
        ? notice("warn", "Outcome unknown", "The first attempt may have been written. Some keys have changed since.")
        : notice("warn", "Nothing was written", sentence(error.message));
      return this.#show(problem, "Close", button("Preview again", { onclick: () => this.preview() }));
    }
    const [title, text] = outcome === "not_offsite"
      ? ["Not archived off-site yet", "One more batch is committed."]
      : this.#isUnknown
      ? ["Outcome unknown", "One more batch may have been written, or may still be. It is safe to continue."]
      : ["Undo stopped", "The next batch was not written."];
    const detail = `${this.#progress} ${text}`;
    if (this.#closed.signal.aborted) return toast(title, { tone: "warn", detail });
    const cause = outcome === "rejected" ? this.#problem(error) : h("p.muted", sentence(error?.message ?? ""));
    this.#show([notice("warn", title, detail), cause], "Close", error?.status !== 410 && this.#writeButton("Continue"));
  }
}

/**
 * @param {Target} target
 * @param {() => unknown} onUndone Called once the dialog is closed, if keys may have been written.
 */
export function openUndo(target, onUndone) {
  new UndoDialog(target, onUndone).preview();
}
