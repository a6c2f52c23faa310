// Labels for a member's state and role, shared by the topology diagram and the member table.

import { hasLeader } from "../../lib/verdict.js";
import { badge } from "../../ui/controls.js";
import { icon } from "../../ui/icons.js";

/** @typedef {import("../../lib/types.js").Member} Member */

/** The lag, in log entries, above which a member is "Catching up". Some lag is normal in a busy cluster. */
const LAG_NOTABLE = 1000;

/**
 * @param {Member} member
 * @returns {{ tone: "ok" | "warn" | "bad", label: string }}
 */
export function memberState({ reachable, pending, lag_entries, isQuarantined }) {
  if (isQuarantined) return { tone: "bad", label: "Quarantined" };
  if (!reachable) return { tone: "bad", label: "Unreachable" };
  if (pending) return { tone: "warn", label: pending === "promotion" ? "Joining" : "Leaving" };
  return (lag_entries ?? 0) > LAG_NOTABLE ? { tone: "warn", label: "Catching up" } : { tone: "ok", label: "Up" };
}

/**
 * @param {Member} member
 * @param {import("../../lib/types.js").Cluster} cluster
 */
export function roleBadge(member, cluster) {
  if (member.id === cluster.leader && hasLeader(cluster)) return badge([icon("crown"), "Leader"], "accent");
  return member.role === "voter" ? badge("Voter") : badge("Learner", "info");
}
