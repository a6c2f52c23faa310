// Dialogs that delete a key or a prefix. By default, neither deletes a key that was created after its preview.

import { fill, h } from "../../lib/dom.js";
import { messageOf } from "../../lib/errors.js";
import { count, plural, sentence, size } from "../../lib/format.js";
import { meter } from "../../ui/controls.js";
import { formDialog } from "../../ui/dialog.js";
import { checkbox, field, input } from "../../ui/forms.js";
import { notice } from "../../ui/states.js";
import { toast } from "../../ui/toast.js";
import { showKey } from "./bytestring.js";
import { prefixScope } from "./scopes.js";
import { deleteKey, deleteScope, firstKeys, isConflict, readKey } from "./store.js";

/** @typedef {import("../../lib/api.js").WriteResult} WriteResult */

const SAMPLE_KEYS = 6;
/** A transaction may touch 100,000 keys, and this one touches each twice: to compare it and to delete it. */
const ATOMIC_KEYS_MAX = 40_000;
const PART_KEYS = 10_000;
/** To delete more keys than this, the user must confirm by typing their number. */
const UNCONFIRMED_KEYS_MAX = 20;

/**
 * Removes the toast's "Retry safely" button, which could not report a failed transaction comparison. The user can open
 * the dialog again instead.
 * @param {WriteResult} result
 * @returns {WriteResult}
 */
export function withoutRetry(result) {
  return { ...result, retry: null };
}

/**
 * @param {string} key
 * @param {import("./store.js").Version} shown
 */
export function confirmDeleteKey(key, shown) {
  const [summary, warning] = [h("p.muted"), h("div")];
  const describe = () =>
    fill(
      summary,
      `Revision ${shown.revision}, ${size(shown.size)}. You can restore it from its history until that is compacted.`,
    );
  describe();
  return formDialog({
    title: "Delete this key?",
    body: [h("p.mono.wrap", showKey(key)), summary, warning],
    submitLabel: "Delete key",
    danger: true,
    done: "Key deleted",
    async onSubmit() {
      const result = await deleteKey(key, shown);
      if (!isConflict(result)) return withoutRetry(result);
      shown = await readKey(key);
      if (!shown.exists) return toast("The key was already deleted");
      describe();
      fill(
        warning,
        notice("warn", "Not deleted", "The key has just been changed. Confirm again to delete the new value."),
      );
      return false;
    },
  });
}

class PrefixDeletion {
  deleted = 0;
  hasUnsentParts = false;
  summary = h("div.stack-s");
  progress = h("div.stack-s", { role: "status" });
  typed = input({ inputmode: "numeric" });
  confirmation = h("div");
  includeNew = checkbox("Also delete keys that are created after this count");

  /**
   * @param {string} prefix
   * @param {Awaited<ReturnType<typeof firstKeys>>} counted
   */
  constructor(prefix, counted) {
    this.scope = prefixScope(prefix);
    this.counted = counted;
    this.includeNew.element.hidden = true;
    this.describe();
  }

  describe() {
    const { entries, count: total } = this.counted;
    const rest = total - entries.length;
    const inParts = `They are deleted in parts of ${count(PART_KEYS)}, so clients can see a state in between.`;
    fill(
      this.summary,
      h(
        "p",
        h("strong", plural(total, "key")),
        " under ",
        h("code.wrap", showKey(this.scope.start)),
        " will be deleted.",
      ),
      h(
        "ul.key-sample.mono",
        entries.map(({ path }) => h("li.truncate", showKey(path))),
        rest > 0 && h("li.muted", `and ${count(rest)} more`),
      ),
      total > ATOMIC_KEYS_MAX && h("p.muted", inParts),
    );
    this.typed.value = "";
    fill(
      this.confirmation,
      total > UNCONFIRMED_KEYS_MAX && field(["Type ", h("code", total), " to confirm"], this.typed),
    );
  }

  /**
   * Deletes the keys in batches. Returns the result of the first batch that did not succeed, or of the last batch.
   * @returns {Promise<WriteResult | null>} Null if the user closed the dialog.
   */
  async deleteParts() {
    const revision = this.includeNew.input.checked ? null : this.counted.revision;
    const total = this.deleted + this.counted.count;
    let { start } = this.scope;
    do {
      /** @type {import("./scopes.js").Scope} */
      const rest = { kind: "range", start, end: this.scope.end };
      const page = this.counted.count > ATOMIC_KEYS_MAX ? await firstKeys(rest, PART_KEYS) : null;
      const end = page && page.count > page.entries.length ? page.entries[page.entries.length - 1].path : rest.end;
      const result = await deleteScope({ ...rest, end }, revision);
      this.hasUnsentParts = end !== rest.end;
      if (result.outcome !== "committed" || isConflict(result)) return result;
      this.deleted += result.data.responses[0].delete.deleted;
      if (end === rest.end) return result;
      fill(this.progress, meter(this.deleted / total), `${count(this.deleted)} of ${plural(total, "key")} deleted`);
      start = end;
    } while (!this.isClosed());
    return null;
  }

  async submit() {
    const total = this.counted.count;
    if (total > UNCONFIRMED_KEYS_MAX && this.typed.value.replace(/[,\s]/g, "") !== String(total)) {
      throw new Error(`Type the number of keys, ${total}, to confirm.`);
    }
    const result = await this.deleteParts();
    const done = `${plural(this.deleted, "key")} deleted`;
    const before = this.deleted > 0 ? `${done} so far.` : "Nothing was deleted.";
    if (!result || (isConflict(result) && this.isClosed())) return toast("Stopped", { tone: "warn", detail: before });
    if (isConflict(result)) {
      this.counted = await firstKeys(this.scope, SAMPLE_KEYS);
      this.describe();
      this.includeNew.element.hidden = false;
      fill(this.progress, notice("warn", "New keys were created after the count", `${before} Check the new count.`));
      return false;
    }
    if (result.outcome === "rejected") {
      if (!this.isClosed()) throw result.error;
      return toast("Stopped", { tone: "bad", detail: `${before} ${sentence(result.error?.message ?? "")}` });
    }
    if (result.outcome !== "committed") return this.reportUncounted(result);
    return toast(done);
  }

  /**
   * Reports a delete whose response has no count, and so does not say whether its comparison held.
   * @param {WriteResult} result
   */
  async reportUncounted(result) {
    const left = await firstKeys(this.scope, 1).then((page) => page.count, () => null);
    const title = result.outcome === "unknown" ? "Outcome unknown" : "Committed, but not archived off-site yet";
    const detail = [
      result.outcome === "unknown" && "The delete may have been applied, or may still be.",
      this.deleted > 0 && `Earlier parts deleted ${plural(this.deleted, "key")}.`,
      this.hasUnsentParts && "The remaining parts were not sent.",
      left === null ? "Count the prefix again to see what is left." : `The prefix now has ${plural(left, "key")}.`,
    ];
    toast(title, { tone: "warn", detail: detail.filter(Boolean).join(" ") });
  }

  /** Cancelling the dialog stops the deletion after the current part. */
  isClosed() {
    return !this.summary.closest("dialog[open]");
  }
}

/** @param {string} prefix */
export async function confirmDeletePrefix(prefix) {
  let counted;
  try {
    counted = await firstKeys(prefixScope(prefix), SAMPLE_KEYS);
  } catch (error) {
    return toast("The keys could not be counted", { tone: "bad", detail: sentence(messageOf(error)) });
  }
  if (counted.count === 0) return toast("There are no keys under this prefix", { tone: "info" });
  const deletion = new PrefixDeletion(prefix, counted);
  await formDialog({
    title: "Delete all keys under this prefix?",
    body: [deletion.summary, deletion.progress, deletion.includeNew.element, deletion.confirmation],
    submitLabel: "Delete keys",
    danger: true,
    onSubmit: () => deletion.submit(),
  });
}
