// Sums up the cluster's health: what is wrong, what that means for clients, and what to do first.

import { alarmsOf } from "./alarms.js";
import { messageOf } from "./errors.js";
import { list, plural, sentence } from "./format.js";

/** @typedef {import("./types.js").Health} Health */
/** @typedef {import("./types.js").Cluster} Cluster */
/** @typedef {import("./types.js").Member} Member */
/**
 * @typedef {object} Verdict
 * @property {import("./types.js").Tone} tone
 * @property {string} label A few words, for the header.
 * @property {string} title
 * @property {string} impact
 * @property {string} [action]
 */

/**
 * Whether there is a leader that can commit. One that has lost its quorum takes a moment to step down.
 * @param {Cluster} cluster
 */
export const hasLeader = ({ leader, quorum }) => leader !== null && quorum.reachable >= quorum.needed;

/** @param {Member[]} members */
const names = (members) => list(members.map((member) => member.name));

/**
 * The only members that are sure to have all writes. Empty unless the witness is engaged.
 * @param {Cluster} cluster
 */
const soleReplicas = ({ members, witness }) => members.filter((member) => witness?.replicas.includes(member.id));

/** @param {Cluster} cluster */
function tolerance(cluster) {
  const { quorum, witness } = cluster;
  if (witness?.engaged) {
    return `The witness is engaged: new writes may be stored only on ${names(soleReplicas(cluster))}.`;
  }
  if (quorum.spare > 0) {
    return `${plural(quorum.spare, quorum.reachable < quorum.voters ? "more voter" : "voter")} can fail.`;
  }
  return quorum.voters === 1 ? "The only voter must not fail." : "If one more voter fails, writes stop.";
}

/**
 * @param {Health} health
 * @param {Cluster} cluster
 * @returns {Verdict}
 */
function withoutLeader({ status }, cluster) {
  const { members, quorum } = cluster;
  const impact = "Writes and linearizable reads are rejected.";
  if (quorum.reachable >= quorum.needed) {
    return {
      tone: "bad",
      label: "No leader",
      title: "The cluster has no leader",
      impact: `${impact} ${status.name} reaches enough voters for an election.`,
      action: "An election takes a few seconds. If this lasts, check the network between the members, and their logs.",
    };
  }
  const down = members.filter((member) => member.role === "voter" && !member.reachable);
  const missing = quorum.needed - quorum.reachable;
  const lost = soleReplicas(cluster).filter((member) => !member.reachable);
  return {
    tone: "bad",
    label: "No quorum",
    title: `No quorum: ${names(down)} ${down.length === 1 ? "is" : "are"} unreachable`,
    impact:
      `${impact} ${status.name} reaches ${quorum.reachable} of ${quorum.voters} voters, and ${quorum.needed} are needed.` +
      (lost.length ? ` ${tolerance(cluster)}` : ""),
    action: `Start or reconnect ${missing < down.length ? `at least ${missing} of ` : ""}${names(down)}. ` +
      `If they are running, ${status.name} may be the one cut off: open another member's console. ` +
      "Recover the cluster only if they are lost for good.",
  };
}

/**
 * @param {Health} health
 * @param {Cluster} cluster
 * @returns {Verdict}
 */
function withLeader(health, cluster) {
  const { status } = health;
  const alarms = alarmsOf(health);
  const down = cluster.members.filter((member) => !member.reachable);
  const serving = `The cluster has a leader and a quorum. ${tolerance(cluster)}`;
  const active = plural(alarms.length, "alarm");
  /** @type {(tone: Verdict["tone"]) => Verdict} */
  const ofFirstAlarm = (tone) => {
    const [{ title, detail, action }] = alarms;
    const others = alarms.length > 1 ? ` ${plural(alarms.length - 1, "more alarm is", "more alarms are")} active.` : "";
    return { tone, label: active, title, impact: sentence(detail) + others, action: sentence(action) };
  };
  if (alarms[0]?.isCritical) return ofFirstAlarm("bad");
  if (down.length) {
    return {
      tone: "warn",
      label: `${plural(down.length, "member")} down`,
      title: `${names(down)} ${down.length === 1 ? "is" : "are"} unreachable`,
      impact: serving,
      action: `Start or reconnect ${names(down)}. A member catches up by itself. Replace one that is lost for good.`,
    };
  }
  if (!status.ready) {
    const impact = `${sentence(status.not_ready_reason ?? "")} ${serving}`;
    const action = "Send clients to another member, and read this node's log.";
    return { tone: "warn", label: "Node not ready", title: `${status.name} is not ready`, impact, action };
  }
  if (alarms.length) return ofFirstAlarm("warn");
  const silent = health.alarms ? health.alarms.silent : ["the other members"];
  if (silent.length) {
    return {
      tone: "warn",
      label: "Alarms unknown",
      title: `The alarms of ${list(silent)} are unknown`,
      impact: serving,
    };
  }
  const impact = `Every member is reachable, and no alarm is active. ${tolerance(cluster)}`;
  return { tone: "ok", label: "Healthy", title: "The cluster is healthy", impact };
}

/**
 * @param {import("./poll.js").PollState<Health>} state
 * @returns {Verdict}
 */
export function verdictOf({ data, error }) {
  if (error) {
    return {
      tone: "bad",
      label: "No status",
      title: `No status from ${data?.status.name ?? "this node"}`,
      impact: `${sentence(messageOf(error))} The rest of the cluster may be serving.`,
      action: "Open another member's console.",
    };
  }
  if (!data) return { tone: "neutral", label: "Checking…", title: "Checking the cluster", impact: "" };
  const { status, cluster } = data;
  if (!cluster?.members.length || status.role === "removed") {
    return {
      tone: "bad",
      label: "Node not ready",
      title: status.role === "removed" ? `${status.name} was removed from the cluster` : `${status.name} is not ready`,
      impact: sentence(status.not_ready_reason ?? "it cannot list the members"),
      action: "Read this node's log, or open another member's console.",
    };
  }
  return hasLeader(cluster) ? withLeader(data, cluster) : withoutLeader(data, cluster);
}
