// The recent elections, membership changes and alarms.

import { describe } from "../../lib/alarms.js";
import { get } from "../../lib/api.js";
import { h, update } from "../../lib/dom.js";
import { list, sentence } from "../../lib/format.js";
import { badge, button, segmented, time } from "../../ui/controls.js";
import { card } from "../../ui/layout.js";
import { live } from "../../ui/states.js";
import { runbookButton } from "./runbook.js";

/** @typedef {{ time_unix_ms: number, kind: string, alarm?: string, subject: string, detail: string, node: string }} Event */
/** @typedef {Event & { nodes: string[] }} EventGroup */

const SHOWN_FIRST = 8;
/** Members that raise or clear one alarm within this time share a row. */
const GROUP_MS = 10_000;

/** Each value is a pattern for the kind. */
const FILTERS = [
  { value: "", label: "All" },
  { value: "^leader_", label: "Elections" },
  { value: "^(member|node)_", label: "Membership" },
  { value: "^alarm_", label: "Alarms" },
];

/** @type {Record<string, [string, import("../../lib/types.js").Tone]>} */
const BADGES = {
  leader_elected: ["Election", "accent"],
  member_added: ["Added", "info"],
  member_changed: ["Changed", "info"],
  member_removed: ["Removed", "info"],
  node_started: ["Started", "neutral"],
  alarm_raised: ["Alarm", "warn"],
  alarm_cleared: ["Cleared", "ok"],
};

/** @param {Event[]} events Newest first. */
function grouped(events) {
  /** @type {EventGroup[]} */
  const groups = [];
  for (const event of events) {
    const last = groups.findLast(({ alarm, subject }) => alarm && alarm === event.alarm && subject === event.subject);
    const isSame = last?.kind === event.kind && last.time_unix_ms - event.time_unix_ms < GROUP_MS;
    if (isSame && !last.nodes.includes(event.node)) last.nodes.push(event.node);
    else groups.push({ ...event, nodes: [event.node] });
  }
  return groups;
}

/** @param {EventGroup} event */
function eventItem({ time_unix_ms, kind, alarm, subject, detail, nodes }) {
  const [label, tone] = BADGES[kind] ?? ["Event", "neutral"];
  const about = alarm ? describe({ name: alarm, subject }) : null;
  const raised = kind === "alarm_raised" ? about : null;
  return h(
    "li.cluster-event",
    h("span.muted.small", time(time_unix_ms)),
    h("span", badge(label, raised?.isCritical ? "bad" : tone)),
    h(
      "div",
      about ? [about.title, h("p.muted.small", `${sentence(detail)} Reported by ${list(nodes.toSorted())}.`)] : detail,
    ),
    raised?.runbook && runbookButton(raised.runbook),
  );
}

/** @param {AbortSignal} signal */
export function eventsCard(signal) {
  const content = h("div");
  const state = {
    pattern: "",
    limit: SHOWN_FIRST,
    events: /** @type {Event[]} */ ([]),
    silent: /** @type {string[]} */ ([]),
  };

  /** @param {Partial<typeof state>} change */
  function draw(change) {
    const { pattern, limit, events, silent } = Object.assign(state, change);
    const groups = grouped(events.filter(({ kind }) => new RegExp(pattern).test(kind)));
    update(
      content,
      groups.length
        ? h("ul.cluster-events", { "aria-label": "Recent events" }, groups.slice(0, limit).map(eventItem))
        : h("p.state.muted", "No such events are recorded."),
      groups.length > limit &&
        h(
          "p.cluster-events-note",
          button(`Show all ${groups.length}`, { small: true, onclick: () => draw({ limit: Infinity }) }),
        ),
      silent.length > 0 &&
        h("p.cluster-events-note.muted.small", `No response from ${list(silent)}, so events may be missing.`),
    );
    return content;
  }

  return card({
    title: "Recent events",
    subtitle: "Kept in the members' memory, until all are down at once.",
    actions: segmented("Kind of event", FILTERS, "", (pattern) => draw({ pattern })),
    flush: true,
  }, live((signal) => get("/v1/cluster/events", { signal }), draw, { signal }).element);
}
