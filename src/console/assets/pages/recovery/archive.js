// The card of one backup target: its status, its last checks, and its restore panel.

import { CRITICAL } from "../../lib/alarms.js";
import { ApiError, write } from "../../lib/api.js";
import { fill, h, update } from "../../lib/dom.js";
import { count, duration, plural, sentence, size } from "../../lib/format.js";
import { health } from "../../lib/health.js";
import { badge, button, time } from "../../ui/controls.js";
import { card, stat } from "../../ui/layout.js";
import { loading, notice } from "../../ui/states.js";
import { reportWrite } from "../../ui/toast.js";
import { restorePanel } from "./restore.js";

/** @typedef {import("./points.js").Archive} Archive */
/**
 * @typedef {object} Checks
 * @property {number | null} verified_unix_ms
 * @property {number | null} read_unix_ms
 * @property {number | null} drilled_unix_ms
 * @property {{ time_unix_ms: number, finding: string } | null} failed
 * @property {boolean} drills_here
 * @property {string | null} drill_error
 */
/**
 * @typedef {object} Backup
 * @property {string} name
 * @property {string} url
 * @property {boolean} encrypted
 * @property {number | null} active
 * @property {number | null} archived_revision
 * @property {number | null} rpo_ms
 * @property {{ time_unix_ms: number, bytes: number } | null} full
 * @property {boolean} full_under_way
 * @property {number | null} objects
 * @property {number | null} bytes
 * @property {{ node: number, since_unix_ms: number, error: string }[]} troubles
 * @property {string | null} idle
 * @property {Checks | null} proofs
 */

/** @param {number} id */
const nameOf = (id) => health.state.data?.cluster?.members.find((member) => member.id === id)?.name ?? `member ${id}`;

/** @param {Backup} backup */
function badges({ active, idle, troubles, encrypted }) {
  const isFailing = troubles.some(({ node }) => active === null || node === active);
  const status = isFailing
    ? badge("Failing", "bad")
    : idle || active === null
    ? badge("Not archiving", "warn")
    : badge(`Archiving on ${nameOf(active)}`, "ok");
  return [status, badge(encrypted ? "Encrypted" : "Not encrypted")];
}

/** @param {Backup} backup */
function problems({ name, active, idle, troubles, proofs }) {
  const alarms = (health.state.data?.alarms?.alarms ?? [])
    .filter((alarm) => alarm.name.startsWith("backup_") && alarm.subject === name);
  // Several members raise the same alarm.
  const distinct = new Map(alarms.map((alarm) => [alarm.name, alarm])).values();
  const { failed, drill_error } = proofs ?? {};
  return [
    idle && notice("warn", "No node archives to this target", sentence(idle)),
    troubles.map(({ node, since_unix_ms, error }) => {
      const title = [`${nameOf(node)} fails to archive; first failure `, time(since_unix_ms)];
      return notice(active === null || node === active ? "bad" : "warn", title, sentence(error));
    }),
    failed && notice("bad", ["A check of the archive failed ", time(failed.time_unix_ms)], sentence(failed.finding)),
    drill_error && notice("warn", "The last drill could not run", sentence(drill_error)),
    [...distinct].map(({ name, action }) => {
      return notice(CRITICAL.has(name) ? "bad" : "warn", `Alarm ${name}`, sentence(action));
    }),
  ];
}

/**
 * @param {Backup} backup
 * @param {boolean} isEmpty Whether the archive was read, and has nothing to restore.
 */
function figures({ active, rpo_ms, archived_revision, full, full_under_way, objects, bytes, proofs }, isEmpty) {
  /** @param {number | null | undefined} unixMs */
  const when = (unixMs) => proofs === null ? "Unknown" : unixMs ? time(unixMs) : h("span.text-warn", "Never");
  const rpo = rpo_ms === null ? h("span.text-warn", "Unknown") : rpo_ms === 0 ? "0 s" : duration(rpo_ms);
  // The status is the same for an empty archive as for one that no node has read.
  const nothing = active === null ? "No node is archiving" : isEmpty ? "Nothing archived yet" : "Reading the archive…";
  const reach = archived_revision === null ? nothing : `Archived to revision ${count(archived_revision)}`;
  const read = proofs?.read_unix_ms ? ["Read in full ", time(proofs.read_unix_ms)] : "Never read in full";
  const drills = proofs?.drills_here ? "Scheduled on the nodes" : ["Run ", h("code", "quorate backup drill")];
  return h(
    "div.archive-figures",
    stat("Data at risk (RPO)", rpo, reach),
    stat(
      "Last full snapshot",
      full ? time(full.time_unix_ms) : isEmpty ? "None" : "Unknown",
      full_under_way ? "Uploading…" : full && size(full.bytes),
    ),
    stat("Last verification", when(proofs?.verified_unix_ms), proofs && read),
    stat("Last drill", when(proofs?.drilled_unix_ms), proofs && drills),
    stat(
      "Stored",
      bytes !== null ? size(bytes) : isEmpty ? "–" : "Unknown",
      objects !== null && plural(objects, "object"),
    ),
  );
}

/**
 * @param {string} name
 * @param {() => unknown} refresh
 * @param {import("./restore.js").Context} context
 */
export function archiveCard(name, refresh, context) {
  const [states, url, status, holder] = [h("span.row"), h("code.wrap"), h("div.stack"), h("div.stack")];
  /** @type {ReturnType<typeof restorePanel> | null} */
  let panel = null;
  let source = "";
  const onclick = async () => {
    reportWrite(await write("POST", `/v1/backups/${encodeURIComponent(name)}/run`), "Full snapshot requested");
    await refresh();
  };
  const actions = button("Take a full snapshot", { icon: "archive", small: true, onclick });
  const title = h("span.row", name, states);
  const element = card({ title, subtitle: url, actions }, h("div.stack", status, holder));
  element.ariaLabel = `Archive ${name}`;
  return {
    element,
    /**
     * @param {Backup} backup
     * @param {Archive | ApiError | null} archive Null while the first read is in progress.
     */
    show(backup, archive) {
      // The target may have been pointed at another store.
      if (source !== `${backup.encrypted} ${backup.url}`) [source, panel] = [`${backup.encrypted} ${backup.url}`, null];
      let note = null;
      let isEmpty = false;
      if (archive === null) {
        note = panel ? null : loading("Reading the archive…");
      } else if (archive instanceof ApiError) {
        const title = panel ? "The window below may be out of date" : "The restorable window is not known";
        note = notice("warn", title, sentence(archive.message));
      } else if (archive.windows.length) (panel ??= restorePanel(archive, context)).show(archive);
      else {
        [panel, isEmpty] = [null, true];
        note = notice("info", "Nothing can be restored yet", "The window begins with the first full snapshot.");
      }
      update(states, badges(backup));
      update(url, backup.url);
      update(status, figures(backup, isEmpty), problems(backup), note);
      if (holder.firstChild !== (panel?.element ?? null)) fill(holder, panel?.element);
      holder.hidden = !panel;
    },
  };
}
