// What the console adds to an alarm: a headline, its severity and its runbook. The node sends the detail and the action.
// The lists are generated from src/types/alarms/table.rs: UPDATE_DOCS=1 cargo test --lib generated_docs_are_current

import { sentence } from "./format.js";

/** @typedef {import("./types.js").Alarm} Alarm */
/**
 * One alarm, with all the nodes that raise it.
 * @typedef {Alarm & { title: string, isCritical: boolean, runbook: string | null, nodes: string[] }} AlarmGroup
 */

/** The critical alarms. All others are warnings. */
export const CRITICAL = new Set([
  // made from the code: critical
  "quorum_lost",
  "no_leader",
  "other_cluster",
  "replica_mismatch",
  "replica_quarantined",
  "value_lost",
  "disk_nearly_full",
  "quota_full",
  "log_missing",
  "disk_stalled",
  "open_files_low",
  "backup_behind",
  "backup_broken",
  // end
]);

/**
 * Headlines, by the heading of their runbook in docs/runbooks.md.
 * @type {Record<string, Record<string, string>>}
 */
export const RUNBOOKS = {
  // made from the code: runbooks
  "No quorum, no leader": {
    quorum_lost: "The quorum is lost",
    no_leader: "There is no leader",
  },
  "A node is down": {
    member_unreachable: "A member is unreachable",
  },
  "A member lost acknowledged entries": {
    member_forgot: "A member lost acknowledged entries",
  },
  "Two clusters share addresses": {
    other_cluster: "Another cluster uses a member's address",
  },
  "The witness is engaged": {
    witness_engaged: "Writes may be in one site only",
  },
  "The witness is unreachable": {
    witness_unreachable: "The witness is unreachable",
  },
  "Replicas differ": {
    replica_mismatch: "Replicas differ",
  },
  "A replica is quarantined": {
    replica_quarantined: "A replica is quarantined",
    replica_repaired: "A replica was repaired",
  },
  "The scrub found a corrupt file": {
    scrub_corrupt_file: "The scrub found a corrupt file",
  },
  "A value is lost": {
    value_lost: "A value is lost",
  },
  "A mirror or feed needs attention": {
    sync_stuck: "A mirror or feed is stuck",
    sync_files_missing: "A node lacks the files of a mirror or feed",
    sync_paused: "A mirror or feed is paused",
    sync_unconfirmed: "A mirror has repaired keys without a confirmation",
    sync_switch_failed: "A switchover was rolled back",
  },
  "The disk is full": {
    disk_low: "Disk space is low",
    disk_nearly_full: "A disk is nearly full",
  },
  "The history exceeds the quota": {
    quota_history: "The history needs compaction",
  },
  "A quota is full": {
    quota_nearly_full: "A quota is nearly full",
    quota_full: "A quota is full",
  },
  "A disk or a quota is filling up": {
    disk_filling: "A disk is filling up",
    quota_filling: "A quota is filling up",
  },
  "Log files are missing": {
    log_missing: "Files of a running node were deleted or moved",
  },
  "The encryption key is unavailable": {
    encryption_key_unavailable: "A node could not decrypt its data again",
  },
  "A disk is slow": {
    disk_stalled: "A disk hangs",
    disk_slow: "A disk is much slower than usual",
  },
  "The network between members is slow": {
    member_link_slow: "A link is much slower than usual",
  },
  "A member lags": {
    member_lag_growing: "A member is falling behind",
  },
  "A node runs out of file descriptors": {
    open_files_low: "A node is running out of file descriptors",
  },
  "Authentication is disabled": {
    open_access: "Authentication is disabled",
  },
  "Security settings differ": {
    security_differs: "The members' security settings differ",
  },
  "A certificate is rejected": {
    certificate_rejected: "A certificate is rejected",
  },
  "A certificate expires": {
    certificate_expiring: "A certificate expires soon, or has expired",
  },
  "The audit log cannot be written": {
    audit_failing: "The audit log cannot be written",
  },
  "A clock is wrong": {
    clock_differs: "A clock is wrong",
  },
  "Backups are late or failing": {
    backup_failing: "Backups are failing",
    backup_behind: "Backups are late",
  },
  "An archive is corrupt or incomplete": {
    backup_gap: "An archive has a gap",
    backup_lost: "An archive has lost data",
    backup_broken: "The chain of an archive is broken",
    backup_damaged: "An archive failed its verification",
  },
  "A backup target is not used": {
    backup_mismatch: "Backup targets conflict",
    backup_suspended: "A backup target is suspended",
    backup_unreadable: "A node cannot use a backup target",
  },
  "Backup maintenance is overdue": {
    backup_unverified: "The verification of an archive is overdue",
    backup_undrilled: "A restore drill is overdue",
    backup_drill_failing: "A restore drill cannot run",
    backup_unpruned: "An archive is not being pruned",
  },
  "A backup target has no recipients": {
    backup_plaintext: "A backup target has no recipients",
  },
  // end
};

/** @param {{ name: string, subject: string }} alarm */
export function describe(alarm) {
  const [runbook, titles] = Object.entries(RUNBOOKS).find(([, titles]) => Object.hasOwn(titles, alarm.name)) ?? [];
  // A newer member may raise an alarm that this version does not know.
  const headline = titles?.[alarm.name] ?? sentence(alarm.name.replaceAll("_", " ")).slice(0, -1);
  const title = ["", "cluster", "witness"].includes(alarm.subject) ? headline : `${headline}: ${alarm.subject}`;
  return { title, runbook: runbook ?? null, isCritical: CRITICAL.has(alarm.name) };
}

/**
 * The active alarms, critical ones first. Equal alarms of several nodes count as one.
 * @param {import("./types.js").Health} health
 */
export function alarmsOf({ alarms, status }) {
  /** @type {Map<string, AlarmGroup>} */
  const groups = new Map();
  for (const alarm of (alarms?.alarms ?? status.alarms).toSorted((a, b) => a.since_unix_ms - b.since_unix_ms)) {
    const key = JSON.stringify([alarm.name, alarm.subject, alarm.detail]);
    const group = groups.get(key);
    if (group) group.nodes.push(alarm.node);
    else groups.set(key, { ...alarm, ...describe(alarm), nodes: [alarm.node] });
  }
  return [...groups.values()].sort((a, b) => Number(b.isCritical) - Number(a.isCritical));
}
