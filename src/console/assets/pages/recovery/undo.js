// The dialog that previews an undo and writes it. The node plans and guards each batch, so any batch can be repeated.

import { ApiError, get, write } from "../../lib/api.js";
import { toText } from "../../lib/bytes.js";
import { fill, h } from "../../lib/dom.js";
import { count, plural, sentence } from "../../lib/format.js";
import { href } from "../../lib/router.js";
import { canWrite, canWritePrefix, isAdmin } from "../../lib/session.js";
import { button, meter } from "../../ui/controls.js";
import { openDialog } from "../../ui/dialog.js";
import { field, input } from "../../ui/forms.js";
import { errorNotice, loading, notice } from "../../ui/states.js";
import { toast } from "../../ui/toast.js";
import { showKey, unpack } from "../keys/bytestring.js";
import { textOf } from "./points.js";
import { actionGroups, fullList, Totals } from "./undo-plan.js";

/** @typedef {{ name: string, isKey: boolean }} Target A key or a prefix. */
/** @typedef {{ kind: "time" | "revision", value: number }} Moment */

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
   * @param {Moment} moment
   * @param {() => unknown} onUndone
   */
  constructor(target, moment, onUndone) {
    this.target = target;
    this.moment = moment;
    this.dialog = openDialog({
      title: h("span.wrap", `Put back ${showKey(target.name) || "all keys"}`),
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
    const prefix = this.target.isKey ? "" : toText(unpack(this.target.name)) ?? "";
    const link = href(["recovery"], { prefix, point: textOf(this.moment) });
    return notice(
      "warn",
      "The history does not reach back to this moment",
      h("p", "An administrator can restore it from an archive, with ", h("code", "quorate restore --prefix"), "."),
      isAdmin() && h("a", { href: link }, "Get the restore command"),
    );
  }

  /** @param {string} [leaseTtl] */
  async preview(leaseTtl) {
    const [{ name, isKey }, { kind, value }] = [this.target, this.moment];
    const keys = { [isKey ? "key" : "prefix"]: unpack(name), lease_ttl: leaseTtl || null };
    this.#query = { ...keys, [kind === "time" ? "to_unix_ms" : "to_revision"]: value };
    this.#planned = new Totals();
    this.#show(loading("Comparing…"), "Cancel");
    try {
      /** @type {import("../../lib/api.js").Json[]} */
      let [first, page] = [];
      do {
        const query = { ...this.#query, summary: true, cursor: page?.next_cursor };
        page = await get("/v1/undo", { query, signal: this.#closed.signal, timeoutMs: TIMEOUT_MS });
        first ??= page;
        this.#query = { ...keys, to_revision: page.to_revision, preview_revision: page.preview_revision };
        this.#planned.add(page);
        fill(this.#body, loading(`Comparing… ${plural(this.#planned.writes, "key")} so far`));
      } while (page.next_cursor);
      this.#showPlan(first, leaseTtl);
    } catch (error) {
      this.#show(this.#problem(error), "Close", button("Try again", { onclick: () => this.preview() }));
    }
  }

  /**
   * @param {{ atomic: boolean, approximate: boolean, to_revision: number }} first The first page of the preview.
   * @param {string} [leaseTtl]
   */
  #showPlan({ atomic, approximate, to_revision }, leaseTtl) {
    const [{ writes, counts }, { signal }] = [this.#planned, this.#closed];
    const mayWrite = (this.target.isKey ? canWrite : canWritePrefix)(unpack(this.target.name));
    const ttl = input({ value: leaseTtl, placeholder: "10m" });
    const again = button("Preview again", { onclick: () => this.preview(ttl.value.trim()) });
    const body = [
      writes === 0 ? notice("info", "Nothing to put back", `No key would be written for revision ${to_revision}.`) : h(
        "p",
        `This undoes every change here after revision ${to_revision}. A key that changes after this preview is left alone. `,
        atomic ? "It is one transaction." : "It may take several transactions, so clients can see it partly done.",
      ),
      approximate && notice("warn", "", "This may also undo changes from before that time. Pick a revision instead."),
      !mayWrite && notice("warn", "", "You do not have the write permission on all of these keys."),
      actionGroups(this.#planned, this.#query, signal),
      fullList(this.#planned, this.#query, signal),
      Boolean(counts.lease_ended || leaseTtl) &&
      h("div.change-form", field("TTL for keys whose lease has ended", ttl), again),
    ];
    this.#show(body, "Cancel", writes > 0 && mayWrite && this.#writeButton(`Put back ${plural(writes, "key")}`));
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
 * @param {Moment} moment
 * @param {() => unknown} onUndone Called once the dialog is closed, if keys may have been written.
 */
export function openUndo(target, moment, onUndone) {
  new UndoDialog(target, moment, onUndone).preview();
}
