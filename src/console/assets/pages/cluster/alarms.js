// The active alarms, each with what to do about it.

import { h } from "../../lib/dom.js";
import { list, sentence } from "../../lib/format.js";
import { badge, time } from "../../ui/controls.js";
import { card } from "../../ui/layout.js";
import { runbookButton } from "./runbook.js";

const SHOWN_MAX = 50;

/** @param {import("../../lib/alarms.js").AlarmGroup} alarm */
function alarmItem({ name, title, isCritical, detail, action, runbook, nodes, since_unix_ms }) {
  return h(
    "li.alarm",
    h(
      "div",
      h(
        "div.row",
        badge(isCritical ? "Critical" : "Warning", isCritical ? "bad" : "warn"),
        h("h3", title),
      ),
      h("p", sentence(detail)),
      h("p.muted.small", h("code", name), ` · raised by ${list(nodes)} `, time(since_unix_ms)),
    ),
    h(
      "div",
      h("strong", "What to do"),
      h("p", sentence(action)),
      runbook && h("p.row.muted.small", runbookButton(runbook), runbook),
    ),
  );
}

/**
 * Returns null if no alarm is active, which the health summary already says.
 * @param {import("../../lib/alarms.js").AlarmGroup[]} alarms
 * @param {string[]} silent Members whose alarms are unknown.
 */
export function alarmsCard(alarms, silent) {
  if (!alarms.length) return null;
  const notes = [
    silent.length > 0 && `The alarms of ${list(silent)} are unknown: no response.`,
    alarms.length > SHOWN_MAX && `The first ${SHOWN_MAX} are shown; quorate alarms lists all.`,
  ];
  return card(
    { title: `Active alarms (${alarms.length})`, subtitle: notes.filter(Boolean).join(" "), flush: true },
    h("ul.alarms", alarms.slice(0, SHOWN_MAX).map(alarmItem)),
  );
}
