// Shows the keys of an undo, grouped by what happens to them.

import { get } from "../../lib/api.js";
import { fill, h } from "../../lib/dom.js";
import { count, plural } from "../../lib/format.js";
import { badge, button } from "../../ui/controls.js";
import { errorNotice, loading } from "../../ui/states.js";
import { keyOf, showKey } from "../keys/bytestring.js";
import { diffView } from "../keys/diff-view.js";
import { readVersion } from "../keys/store.js";

/** @typedef {import("../../lib/api.js").Query} Query */
/** @typedef {{ action: string, key?: string }} Item */

const SAMPLE_KEYS = 20;
const PAGE_KEYS = 200;
const WRITES = ["create", "change", "delete"];

/** @type {Record<string, [string, import("../../lib/types.js").Tone, string]>} */
const ACTIONS = {
  delete: ["Delete", "bad", "that had been created"],
  change: ["Change", "info", "that had been modified"],
  create: ["Create", "ok", "that had been deleted"],
  conflict: ["Skip", "warn", "changed after the preview"],
  changed_later: ["Conflict", "warn", "changed again later"],
  recreated: ["Skip", "neutral", "created again later"],
  live_lease: ["Skip", "neutral", "on a live lease"],
  detached: ["Skip", "warn", "removed from a live lease, perhaps by its owner"],
  lease_ended: ["Skip", "warn", "whose lease has ended"],
  lock_claim: ["Skip", "neutral", "of locks or elections"],
  mirrored: ["Skip", "neutral", "mirrored from another cluster"],
  already_restored: ["Skip", "neutral", "put back already"],
};

/** The sum of the pages of a preview, or of the batches written. */
export class Totals {
  /** @type {Record<string, number>} */
  counts = {};
  /** @type {Record<string, Item[]>} */
  samples = {};
  /** How many keys prevent an all-or-nothing undo. */
  conflicts = 0;

  /** @param {{ counts: Record<string, number>, items: Item[], conflict_count: number }} page */
  add({ counts, items, conflict_count }) {
    this.conflicts += conflict_count;
    for (const [action, keys] of Object.entries(counts)) this.counts[action] = (this.counts[action] ?? 0) + keys;
    for (const item of items) {
      const sample = this.samples[item.action] ??= [];
      if (sample.length < SAMPLE_KEYS) sample.push(item);
    }
  }

  get writes() {
    return WRITES.reduce((sum, action) => sum + (this.counts[action] ?? 0), 0);
  }
}

/**
 * A key that opens to the difference between its values.
 * @param {Item} item
 * @param {Query} query
 * @param {AbortSignal} signal
 * @param {HTMLElement} [mark]
 */
function keyRow(item, query, signal, mark) {
  const [key, diff] = [keyOf(item), h("div")];
  const row = h("details", h("summary.wrap", mark, " ", h("span.mono", showKey(key))), diff);
  row.addEventListener("toggle", async () => {
    if (!row.hasAttribute("open")) return fill(diff);
    fill(diff, loading());
    try {
      const revisions = [query.preview_revision, query.to_revision].map(Number);
      if (query.mode === "undelete" && query.through_revision) {
        // The key gets the value that it had just before its delete.
        revisions[1] = (await readVersion(key, Number(query.through_revision), signal)).revision - 1;
      }
      const [seen, old] = await Promise.all(revisions.map((revision) => readVersion(key, revision, signal)));
      fill(diff, diffView(seen.value, old.value, `From revision ${revisions[0]} back to ${revisions[1]}`));
    } catch (error) {
      fill(diff, errorNotice(error));
    }
  });
  return row;
}

/**
 * @param {Totals} totals
 * @param {Query} query
 * @param {AbortSignal} signal
 * @param {boolean} [skippedOnly]
 */
export function actionGroups({ counts, samples }, query, signal, skippedOnly) {
  const present = Object.entries(ACTIONS).filter(([name]) => counts[name] && !(skippedOnly && WRITES.includes(name)));
  return present.map(([action, [verb, tone, reason]]) => {
    const [keys, sample] = [counts[action], samples[action]];
    return h(
      "section.stack-s",
      h("h3", badge(verb, tone), ` ${plural(keys, "key")} ${reason}`),
      h(
        "div.undo-keys",
        sample.map((item) => keyRow(item, query, signal)),
        keys > sample.length && h("p.muted", `and ${count(keys - sample.length)} more`),
      ),
    );
  });
}

/**
 * Pages through all keys of a preview, if the samples lack some.
 * @param {Totals} totals
 * @param {Query} query
 * @param {AbortSignal} signal
 */
export function fullList({ counts }, query, signal) {
  if (Object.values(counts).every((keys) => keys <= SAMPLE_KEYS)) return null;
  const element = h("div.stack-s");
  /** @type {(label: string, cursor: string | null) => HTMLElement} */
  const step = (label, cursor) => h("div", button(label, { small: true, onclick: () => show(cursor) }));
  /** @param {string | null} cursor */
  async function show(cursor) {
    try {
      /** @type {{ items: Item[], next_cursor: string | null }} */
      const { items, next_cursor } = await get("/v1/undo", { query: { ...query, cursor, limit: PAGE_KEYS }, signal });
      if (!items.length && next_cursor) return await show(next_cursor);
      const rows = items.map((item) =>
        keyRow(item, query, signal, badge(ACTIONS[item.action][0], ACTIONS[item.action][1]))
      );
      fill(
        element,
        h("div.undo-keys", rows.length ? rows : "No further keys."),
        next_cursor && step("Next keys", next_cursor),
      );
    } catch (error) {
      fill(element, errorNotice(error), step("Try again", cursor));
    }
  }
  element.append(step("List every key", null));
  return element;
}
