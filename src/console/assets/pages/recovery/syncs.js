// Mirrors and feeds, with their lag as the leader knows it.

import { get } from "../../lib/api.js";
import { show } from "../../lib/bytes.js";
import { h } from "../../lib/dom.js";
import { count, duration, plural, sentence, size } from "../../lib/format.js";
import { badge, codeBlock, time } from "../../ui/controls.js";
import { card, table } from "../../ui/layout.js";
import { empty, live, notice } from "../../ui/states.js";

/**
 * @typedef {object} Sync
 * @property {string} name
 * @property {string[]} source
 * @property {string} [sink]
 * @property {{ from: string, into: string }[]} data
 * @property {string} state
 * @property {number} revision
 * @property {number | null} source_revision
 * @property {number | null} source_seen_at_unix_ms
 * @property {number | null} behind_ms
 * @property {number | null} behind_bytes
 * @property {string | null} trouble
 * @property {{ at_unix_ms: number, repaired: number } | null} compared
 */

/** @type {Record<string, import("../../lib/types.js").Tone>} */
const TONES = { following: "ok", copying: "info", verifying: "info", switching: "info", paused: "warn" };

/** @param {Sync} sync */
function nameCell({ name, source, sink }) {
  const other = sink ? `Feed to ${sink}` : `Mirror of ${source.join(", ")}`;
  return [h("strong.wrap", name), h("div.muted.small.wrap", other)];
}

/** @param {Sync} sync */
function keysCell({ data }) {
  /** @param {string} prefix */
  const keys = (prefix) => prefix ? h("code", show(prefix)) : "all keys";
  return data.map(({ from, into }) => h("div.wrap", keys(from), from !== into && [" → ", keys(into)]));
}

/** @param {Sync} sync */
function stateCell({ state, trouble, compared, source_revision }) {
  if (trouble) {
    const mark = state === "paused" ? badge("Paused", "warn") : badge("Needs attention", "bad");
    return [mark, h("div.small.wrap.sync-trouble", sentence(trouble))];
  }
  // Without the leader's report, a sync that is stuck has this state too.
  const isUnconfirmed = state === "following" && source_revision === null;
  return [
    isUnconfirmed ? badge("Unknown") : badge(state[0].toUpperCase() + state.slice(1), TONES[state]),
    compared && h("div.muted.small", "Compared ", time(compared.at_unix_ms), `, ${count(compared.repaired)} repaired`),
  ];
}

/** @param {Sync} sync */
function lagCell({ sink, state, revision, source_revision, source_seen_at_unix_ms, behind_ms, behind_bytes, trouble }) {
  const revisions = source_revision === null ? 0 : source_revision - revision;
  const amount = [revisions > 0 && plural(revisions, "revision"), behind_bytes && size(behind_bytes)].filter(Boolean);
  // A mirror measures its lag at the last contact, so the figure does not grow while the source is unreachable.
  if (!sink && trouble) {
    const contact = source_seen_at_unix_ms && h("div.muted.small", "Last contact ", time(source_seen_at_unix_ms));
    return [h("span.text-warn", amount.length ? `At least ${amount.join(", ")}` : "Unknown"), contact || null];
  }
  if (!amount.length && behind_ms === 0 && state !== "paused") return "Caught up";
  const lead = behind_ms ? duration(behind_ms) : amount.shift() || h("span.muted", "Unknown");
  return [h("div", lead), amount.length > 0 && h("div.muted.small", amount.join(", "))];
}

/** @param {{ syncs: Sync[], view?: string }} reply */
function view({ syncs, view }) {
  if (!syncs.length) {
    const text = "A mirror copies prefixes from another cluster, ready for a failover. A feed delivers changes to a " +
      "webhook, NATS or Kafka.";
    const action = codeBlock("quorate sync add shop --from http://10.1.0.1:7480 --data shop/");
    return empty("No mirrors or feeds", text, { icon: "link", action });
  }
  return [
    view === "local" && notice("warn", "The leader did not respond", "Only the leader knows the lag and the errors."),
    table({
      label: "Mirrors and feeds",
      rows: syncs,
      columns: [
        { title: "Name", cell: nameCell },
        { title: "Keys", cell: keysCell },
        { title: "State", cell: stateCell },
        { title: "Lag", cell: lagCell },
        { title: "Revision", align: "right", cell: (sync) => count(sync.revision) },
      ],
    }),
  ];
}

/** @param {AbortSignal} signal */
export function syncsView(signal) {
  const load = () => get("/v1/syncs", { query: { view: "leader" }, signal });
  return card({ title: "Mirrors and feeds", flush: true }, live(load, view, { signal, intervalMs: 3000 }).element);
}
