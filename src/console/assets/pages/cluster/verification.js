// Replica verification: each member's state, the last difference, and a button that starts a scrub.

import { get, write } from "../../lib/api.js";
import { h } from "../../lib/dom.js";
import { count, list, plural, sentence, size } from "../../lib/format.js";
import { isAdmin } from "../../lib/session.js";
import { badge, button, meter, time } from "../../ui/controls.js";
import { formDialog } from "../../ui/dialog.js";
import { checkbox } from "../../ui/forms.js";
import { card, table } from "../../ui/layout.js";
import { live, notice } from "../../ui/states.js";

/**
 * @typedef {object} Report
 * @property {number} detected_unix_ms
 * @property {number} [repaired_unix_ms]
 * @property {number} revision
 * @property {string} reason
 * @property {string[]} witnesses
 * @property {{ first: string, last: string, keys: number }[]} ranges
 * @property {boolean} ranges_complete
 */
/**
 * @typedef {object} Replica
 * @property {string} name
 * @property {string} state
 * @property {boolean} pending
 * @property {number} [compared_index]
 * @property {{ phase: string, done: number, total: number }} [progress]
 * @property {{ finished_unix_ms: number, records: number, bytes: number, result: string, detail?: string }} [last_scrub]
 * @property {Report} [report]
 */

const TITLE = "Replica verification";

/** @param {Replica} replica */
function stateBadge({ state, compared_index, last_scrub }) {
  if (state === "ok") return compared_index || last_scrub ? badge("No difference", "ok") : badge("Not compared yet");
  if (state === "mismatch") return badge("Replicas differ", "bad");
  return state === "quarantined" ? badge("Quarantined", "bad") : badge("Unknown");
}

/** @param {Replica} replica */
function scrub({ progress, pending, last_scrub: last, state }) {
  if (progress) {
    const { phase, done, total } = progress;
    const what = { narrowing: "Locating the difference", refilling: "Refilling" }[phase] ?? `Checking the ${phase}`;
    return h("div.disk", total ? [`${what}: ${Math.floor(done * 100 / total)} %`, meter(done / total)] : `${what}…`);
  }
  if (pending) return "Starting…";
  if (!last) return h("span.muted", state === "unknown" ? "–" : "None since the node started");
  const result = last.result === "ok" ? "Passed" : last.result === "corrupt" ? "Found corruption" : "Incomplete";
  return [
    h("span", { class: last.result !== "ok" && (last.result === "corrupt" ? "text-bad" : "text-warn") }, result, " "),
    time(last.finished_unix_ms),
    h(
      "div.muted.small",
      last.detail ? sentence(last.detail) : `${plural(last.records, "record")}, ${size(last.bytes)}`,
    ),
  ];
}

/** @param {Replica} replica */
function difference({ name, state, report }) {
  if (!report) return null;
  const ranges = report.ranges.map(({ first, last, keys }) =>
    h("li", h("code", first), first !== last && [" to ", h("code", last), ` (${plural(keys, "key")})`])
  );
  return notice(
    state === "ok" ? "info" : "bad",
    [`${name} found a difference at revision ${count(report.revision)}, `, time(report.detected_unix_ms)],
    h("p", sentence(report.reason), report.witnesses.length > 0 && ` ${list(report.witnesses)} agree with each other.`),
    ranges.length > 0 && h("ul", ranges, !report.ranges_complete && h("li", "More keys may differ.")),
    report.repaired_unix_ms ? h("p", "Repaired ", time(report.repaired_unix_ms), ".") : null,
  );
}

/** @param {{ members: Replica[] }} reply */
function view({ members }) {
  const differences = members.map(difference).filter(Boolean);
  /** @type {{ title: string, cell: (replica: Replica) => import("../../lib/dom.js").Child }[]} */
  const columns = [
    { title: "Member", cell: ({ name }) => h("strong", name) },
    { title: "State", cell: stateBadge },
    { title: "Compared up to", cell: ({ compared_index: index }) => index ? `Log entry ${count(index)}` : "–" },
    { title: "Scrub", cell: scrub },
  ];
  return [
    table({ label: TITLE, columns, rows: members }),
    differences.length > 0 && h("div.stack-s.differences", differences),
  ];
}

function askToVerify() {
  const throttled = checkbox("Throttle it like the scheduled scrub", { checked: true });
  return formDialog({
    title: "Verify all replicas",
    body: [
      h("p", "Every member rereads its data from disk and compares it with the others. The cluster keeps serving."),
      throttled.element,
    ],
    submitLabel: "Start verification",
    done: "Verification started",
    onSubmit: () => write("POST", "/v1/verify", { query: { throttled: throttled.input.checked } }),
  });
}

/** @param {AbortSignal} signal */
export function verificationCard(signal) {
  const subtitle = "Members compare their state continuously. A scrub also rereads what is on disk.";
  if (!isAdmin()) {
    return card(
      { title: TITLE, subtitle },
      h("p.muted", "The results need the admin permission. A difference raises an alarm."),
    );
  }
  const results = live((signal) => get("/v1/verify", { signal, timeoutMs: 3000 }), view, { signal, intervalMs: 3000 });
  const onclick = () => void askToVerify().then(results.refresh);
  return card({
    title: TITLE,
    subtitle,
    actions: button("Verify now", { icon: "shield", small: true, onclick }),
    flush: true,
  }, results.element);
}
