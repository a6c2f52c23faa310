// The history of a key: its versions, the diff of any two of them, and rollback.

import { isAbort } from "../../lib/api.js";
import { fill, h, update } from "../../lib/dom.js";
import { size } from "../../lib/format.js";
import { navigate } from "../../lib/router.js";
import { badge, button } from "../../ui/controls.js";
import { formDialog } from "../../ui/dialog.js";
import { table } from "../../ui/layout.js";
import { empty, errorNotice, errorState, loading, notice } from "../../ui/states.js";
import { toast } from "../../ui/toast.js";
import { keyLink } from "./bytestring.js";
import { withoutRetry } from "./deletion.js";
import { diffView } from "./diff-view.js";
import { rejection, writtenAt } from "./parts.js";
import { whyReadOnly } from "./scopes.js";
import { isConflict, putKey, readHistory, readKey, readVersion } from "./store.js";

/** @typedef {import("./store.js").Version} Version */

const PAGE = 50;

/** @param {Version} version */
function nameOf({ exists, revision }) {
  return revision === 0 ? "no key" : `revision ${revision}${exists ? "" : " (deleted)"}`;
}

/**
 * Writes an old value as a new revision, if the key is still as the dialog shows it.
 * @param {string} key
 * @param {number} revision
 * @param {AbortSignal} signal
 */
async function confirmRollback(key, revision, signal) {
  let [current, target] = await Promise.all([readKey(key, signal), readVersion(key, revision, signal)]);
  const [preview, warning] = [h("div.stack"), h("div")];
  const describe = () => {
    const lease = current.lease !== null
      ? " The key keeps its current lease."
      : target.lease !== null && " That version had a lease. The key will have none, and will not expire.";
    fill(
      preview,
      h("p", "The old value is written as a new revision. The history stays as it is.", lease),
      diffView(current.value, target.value, `Current ${nameOf(current)} → ${nameOf(target)}`),
    );
  };
  describe();
  await formDialog({
    title: `Roll back to revision ${revision}?`,
    body: [warning, preview],
    submitLabel: "Roll back",
    wide: true,
    done: `Rolled back to revision ${revision}`,
    async onSubmit() {
      const result = await putKey(key, target.value, current);
      if (result.error?.code === "quota_exceeded") fill(warning, rejection(result.error));
      else if (!isConflict(result)) return withoutRetry(result);
      else {
        current = await readKey(key);
        describe();
        fill(warning, notice("warn", "Not rolled back", "The key has just been changed. Check the new differences."));
      }
      return false;
    },
  });
}

export class History {
  /** @type {Awaited<ReturnType<typeof readHistory>> | null} */
  #page = null;
  /** @type {number | null} The revision that the page begins at; null for the newest. */
  #start = null;
  /** @type {{ from: number | null, to: number | null }} */
  #chosen = { from: null, to: null };
  #compared = "";
  #loads = 0;
  #list = h("div.stack-s", loading());
  #diff = h("div");
  element = h("div.stack", this.#list, this.#diff);

  /**
   * @param {string} key
   * @param {() => void} onWritten
   * @param {AbortSignal} signal
   */
  constructor(key, onWritten, signal) {
    this.key = key;
    this.onWritten = onWritten;
    this.signal = signal;
  }

  /** @param {URLSearchParams} query */
  choose(query) {
    const [from, to] = ["from", "to"].map((name) =>
      /^\d{1,15}$/.test(query.get(name) ?? "") ? Number(query.get(name)) : null
    );
    this.#chosen = { from, to };
    this.#draw();
  }

  async load(start = this.#start) {
    const load = ++this.#loads;
    try {
      // Fetch one extra version, so that the last row has a predecessor for its diff.
      const page = await readHistory(this.key, { limit: PAGE + 1, revision: start, keys_only: true }, this.signal);
      if (load !== this.#loads) return;
      [this.#page, this.#start] = [page, start];
      this.#draw();
    } catch (error) {
      if (!isAbort(error) && load === this.#loads) fill(this.#list, errorState(error, () => this.load(null)));
    }
  }

  /** The revisions to compare. Without a choice, they are those of the newest change that is listed. */
  get #pair() {
    const versions = this.#page?.versions ?? [];
    const to = this.#chosen.to ?? versions[0]?.revision ?? 0;
    return { from: this.#chosen.from ?? versions.find(({ revision }) => revision < to)?.revision ?? 0, to };
  }

  /**
   * @param {"from" | "to"} side
   * @param {number} revision
   */
  #radio(side, revision) {
    const isChecked = this.#pair[side] === revision;
    return h("input", {
      type: "radio",
      name: side,
      checked: isChecked,
      "aria-label": `Compare ${side} revision ${revision}`,
      "data-key": `${side}-${revision}`,
      onchange: () =>
        navigate(keyLink(this.key, { tab: "history", ...this.#pair, [side]: revision }), { replace: true }),
    });
  }

  /** @param {number} revision */
  async #rollBack(revision) {
    try {
      await confirmRollback(this.key, revision, this.signal);
      this.onWritten();
    } catch (error) {
      if (!isAbort(error)) toast(`Revision ${revision} could not be read`, { tone: "bad", detail: errorNotice(error) });
    }
  }

  /** @param {Version[]} rows */
  #table(rows) {
    const canWrite = whyReadOnly(this.key) === null;
    /** @param {Version} row */
    const action = (row) => {
      if (this.#start === null && row === rows[0]) return row.exists && badge("Current", "accent");
      const onclick = () => this.#rollBack(row.revision);
      return canWrite && row.exists &&
        button("Roll back", { icon: "undo", small: true, kind: "ghost", onclick, key: `roll-back-${row.revision}` });
    };
    /** @param {Version} row */
    const change = (row) =>
      !row.exists ? badge("Deleted", "bad") : row.version === 1 ? badge("Created", "ok") : badge("Updated");
    /** @param {Version} row */
    const link = ({ revision }) => h("a.num", { href: keyLink(this.key, { tab: "history", to: revision }) }, revision);
    return table({
      label: "Versions",
      rows,
      columns: [
        { title: "From", cell: (row) => this.#radio("from", row.revision) },
        { title: "To", cell: (row) => this.#radio("to", row.revision) },
        { title: "Revision", cell: link },
        { title: "Change", cell: change },
        { title: "Written", cell: (row) => writtenAt(row) },
        { title: "Size", align: "right", cell: (row) => row.exists && size(row.size) },
        { title: "", cell: action },
      ],
    });
  }

  #draw() {
    if (!this.#page) return;
    const { versions, older, compacted } = this.#page;
    const rows = versions.slice(0, PAGE);
    const next = versions[PAGE] ? Math.max(versions[PAGE].revision, compacted) : this.#page.next;
    const isCut = next === null && (older === "compacted" || older === "unknown");
    const cut = isCut && `History up to revision ${compacted} has been compacted.`;
    if (rows.length === 0) {
      fill(this.#diff);
      return fill(this.#list, empty("No history", cut || "This key has never been written.", { icon: "history" }));
    }
    update(
      this.#list,
      h("div.stack.pane.versions", this.#table(rows)),
      h(
        "div.row",
        { "data-next": next },
        this.#start !== null && button("Newest", { small: true, onclick: () => this.load(null), key: "newest" }),
        next !== null && button("Older", { small: true, onclick: () => this.load(next), key: "older" }),
        cut && h("span.muted.small", cut),
      ),
    );
    for (const radio of this.#list.querySelectorAll("input")) radio.checked = radio.defaultChecked;
    this.#compare();
  }

  async #compare() {
    const { from, to } = this.#pair;
    const compared = `${from} ${to}`;
    if (compared === this.#compared) return;
    this.#compared = compared;
    try {
      const [before, after] = await Promise.all(
        [from, to].map((revision) => readVersion(this.key, revision, this.signal)),
      );
      if (compared !== this.#compared) return;
      const title = from === 0 ? `The value of ${nameOf(after)}` : `From ${nameOf(before)} to ${nameOf(after)}`;
      fill(this.#diff, diffView(before.value, after.value, title));
    } catch (error) {
      if (compared !== this.#compared) return;
      this.#compared = "";
      if (!isAbort(error)) fill(this.#diff, errorState(error, () => this.#compare()));
    }
  }
}
