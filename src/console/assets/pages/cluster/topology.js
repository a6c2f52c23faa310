// A diagram of the members by data centre, with the leader's on top. Links show round-trip time and replication lag.

import { h, svg } from "../../lib/dom.js";
import { count, latency, list } from "../../lib/format.js";
import { hasLeader } from "../../lib/verdict.js";
import { badge, dot } from "../../ui/controls.js";
import { card } from "../../ui/layout.js";
import { memberState, roleBadge } from "./member-state.js";

/** @typedef {import("../../lib/types.js").Cluster} Cluster */
/** @typedef {import("../../lib/types.js").Member} Member */
/** @typedef {import("./series.js").Link} Link */
/** @typedef {{ zone: string | null, members: Member[] }} Group `zone` is null if the cluster has only one zone. */
/** @typedef {{ tone: import("../../lib/types.js").Tone, text: string, note?: string }} LinkState */

/**
 * In a single zone, each member is a group, so that the links between them show.
 * @param {Cluster} cluster
 * @returns {Group[]}
 */
function groupsOf({ members }) {
  const zones = [...new Set(members.map((member) => member.zone))].sort();
  if (zones.length === 1) return members.map((member) => ({ zone: null, members: [member] }));
  return zones.map((zone) => ({ zone, members: members.filter((member) => member.zone === zone) }));
}

/**
 * @param {Group} a
 * @param {Group} b
 * @param {Link[]} links
 */
function linksBetween(a, b, links) {
  /** @type {(group: Group, id: number) => boolean} */
  const has = (group, id) => group.members.some((member) => member.id === id && member.reachable);
  return links.filter(({ from, to }) => has(a, from) && has(b, to) || has(b, from) && has(a, to));
}

/**
 * The threshold only colours the link. The alarm `member_link_slow` has its own.
 * @param {Link} link
 */
const isSlow = ({ rtt_ms, usual_rtt_ms }) => rtt_ms !== null && usual_rtt_ms !== null && rtt_ms > 3 * usual_rtt_ms + 20;

/** @param {(number | null)[]} values */
function worst(values) {
  const known = values.filter((value) => value !== null);
  return known.length ? Math.max(...known) : null;
}

/**
 * The state of the link from the top group (normally the leader's) to `group`, as of the last health poll.
 * @param {Group} group
 * @param {Link[]} links
 * @returns {LinkState}
 */
function spokeState({ members }, links) {
  const reachable = members.filter((member) => member.reachable);
  if (!reachable.length) return { tone: "bad", text: "no response" };
  const text = latency(worst(reachable.map((member) => member.rtt_ms)));
  const lag = worst(reachable.map((member) => member.lag_entries));
  const slow = links.find(isSlow);
  const notes = [slow && `usually ${latency(slow.usual_rtt_ms)}`, lag !== null && `lag ${count(lag)}`];
  const isLagging = reachable.some((member) => memberState(member).tone === "warn");
  return { tone: slow || isLagging ? "warn" : "accent", text, note: notes.filter(Boolean).join(", ") };
}

/**
 * The state of the link between two groups of followers. It carries no log entries, so it has no lag.
 * @param {Link[]} links
 * @returns {LinkState}
 */
function crossState(links) {
  if (!links.length) return { tone: "neutral", text: "" };
  const rtt = worst(links.map((link) => link.rtt_ms));
  if (rtt === null) return { tone: "bad", text: "no response" };
  return { tone: links.some(isSlow) ? "warn" : "neutral", text: latency(rtt) };
}

/**
 * @param {LinkState} state
 * @param {Record<string, string>} [style]
 */
function linkLabel({ tone, text, note }, style) {
  return text && h("span.link-label", { "data-tone": tone, style }, h("strong", text), note && h("span", note));
}

/**
 * @param {Group} group
 * @param {Cluster} cluster
 */
function zoneBadge({ zone, members }, cluster) {
  const report = cluster.zones.find((report) => report.zone === zone);
  // Without a leader, this node may be the one that is cut off.
  if (!report || !hasLeader(cluster)) return null;
  if (!members.some((member) => member.reachable)) return badge("Down", "bad");
  const element = report.may_fail_now ? badge("Redundant", "ok") : badge("Needed", "warn");
  element.title = `The reachable voters elsewhere are ${report.may_fail_now ? "a" : "no"} quorum`;
  return element;
}

/**
 * @param {Group} group
 * @param {Cluster} cluster
 */
function box(group, cluster) {
  /** @param {Member} member */
  const row = (member) => {
    const { tone, label } = memberState(member);
    const note = tone === "ok" ? roleBadge(member, cluster) : h("span.small", { class: `text-${tone}` }, label);
    return h("li", h("span.zone-member", dot(tone), h("strong.truncate", member.name)), note);
  };
  return h(
    "div.zone",
    { class: !group.members.some((member) => member.reachable) && "down" },
    group.zone !== null && h("div.zone-name", h("h3.truncate", group.zone || "No zone"), zoneBadge(group, cluster)),
    h("ul", group.members.map(row)),
  );
}

/** @param {Cluster} cluster */
function witnessBox({ witness, members }) {
  if (!witness) return null;
  /** @param {number[]} ids */
  const names = (ids) => list(members.filter(({ id }) => ids.includes(id)).map(({ name }) => name));
  const isUnreachable = witness.unreachable_from.length > 0;
  const standby = isUnreachable ? badge("Unreachable", "warn") : badge("On standby", "ok");
  const known = witness.engaged ? badge("Engaged", "warn") : standby;
  return h(
    "div.zone.witness",
    h("div.zone-name", h("h3", "Witness"), witness.stale ? badge("Unknown", "bad") : known),
    h(
      "ul.small",
      witness.url && h("li", h("span.truncate", { title: witness.url }, witness.url)),
      witness.stale && !witness.engaged && h("li", "Another site may have acknowledged writes alone"),
      witness.engaged &&
        h("li", `${witness.stale ? "Last seen engaged" : "Votes only"} for ${names(witness.replicas)}`),
      isUnreachable && h("li.text-warn", `Unreachable from ${names(witness.unreachable_from)}`),
    ),
  );
}

/**
 * The lines from the group on top to the row below, with their labels.
 * @param {LinkState[]} states
 */
function band(states) {
  /** @param {number} index With exactly two groups, the middle stays free for the link between them. */
  const xOf = (index) => states.length === 2 ? [19, 81][index] : (index + 0.5) * 100 / states.length;
  const lines = states.map(({ tone }, index) => {
    const [from, to] = [50 + (xOf(index) - 50) / 4, xOf(index)];
    return svg("path", { "data-tone": tone, d: `M${from} 0C${from} 55 ${to} 45 ${to} 100` });
  });
  const labels = states.map((state, index) => linkLabel(state, { left: `${50 + (xOf(index) - 50) * 0.625}%` }));
  return h(
    "div.band",
    svg("svg", { viewBox: "0 0 100 100", preserveAspectRatio: "none", "aria-hidden": true }, lines),
    labels,
  );
}

/**
 * @param {Cluster} cluster
 * @param {import("../../lib/types.js").Status} status
 * @param {import("./series.js").Series | null} series
 */
export function topologyCard(cluster, status, series) {
  const links = series?.links ?? [];
  const groups = groupsOf(cluster);
  const observer = cluster.members.find(({ id }) => id === (cluster.view === "leader" ? cluster.leader : status.id));
  const hub = groups.find(({ members }) => observer && members.includes(observer)) ?? groups[0];
  const spokes = groups.filter((group) => group !== hub);
  const states = spokes.map((group) => spokeState(group, linksBetween(hub, group, links)));
  const row = spokes.map((group, index) => h("div.spoke", linkLabel(states[index]), box(group, cluster)));
  if (spokes.length === 2) {
    const state = crossState(linksBetween(spokes[0], spokes[1], links));
    row.splice(1, 0, h("div.cross", { "data-tone": state.tone, class: !state.text && "unknown" }, linkLabel(state)));
  }
  const title = hub.zone !== null
    ? "Data centres"
    : hub.members[0].zone
    ? `Data centre ${hub.members[0].zone}`
    : "Links";
  const viewer = cluster.view === "leader" ? "the leader" : `${status.name}, which reaches no leader`;
  return card(
    { title, subtitle: `Round trips, and lag in log entries, as seen by ${viewer}` },
    h(
      "div.topology",
      { "data-spokes": spokes.length > 4 ? "many" : spokes.length },
      box(hub, cluster),
      spokes.length > 0 && [band(states), h("div.spokes", row)],
      witnessBox(cluster),
    ),
  );
}
