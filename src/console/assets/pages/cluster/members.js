// The table of members, with the administrator's actions.

import { h } from "../../lib/dom.js";
import { count, duration, latency, size } from "../../lib/format.js";
import { isAdmin } from "../../lib/session.js";
import { hasLeader } from "../../lib/verdict.js";
import { button, dot, meter } from "../../ui/controls.js";
import { card, table } from "../../ui/layout.js";
import { addMember, changeMember, promoteMember, removeMember, transferLeadership } from "./changes.js";
import { memberState, roleBadge } from "./member-state.js";
import { latest } from "./series.js";

/** @typedef {import("../../lib/types.js").Cluster} Cluster */
/** @typedef {import("../../lib/types.js").Member} Member */

/** @param {import("./series.js").MemberSeries | undefined} samples */
function disk(samples) {
  const [free, whole] = [latest(samples?.series?.disk_free_bytes), latest(samples?.series?.disk_size_bytes)];
  if (free === null || !whole) return "–";
  const seconds = samples?.disk_full_in_seconds ?? null;
  // The thresholds of the alarms disk_nearly_full and disk_low.
  const tone = free < whole * 0.05 ? "bad" : free < whole * 0.2 ? "warn" : "accent";
  return h(
    "div.disk",
    `${size(free)} free`,
    meter(1 - free / whole, tone),
    seconds !== null &&
      h("span.small", { class: seconds < 86_400 ? "text-warn" : "muted" }, `Full in ${duration(seconds * 1000)}`),
  );
}

/**
 * @param {Member} member
 * @param {Cluster} cluster
 */
function actions(member, cluster) {
  const { id, name } = member;
  /** @type {(label: string, icon: string, open: (id: number) => void) => HTMLElement} */
  const action = (label, icon, open) => {
    const options = { icon, key: `${icon}/${id}`, disabled: !hasLeader(cluster), onclick: () => open(id) };
    return button(label, { ...options, iconOnly: true, small: true, kind: "ghost" });
  };
  return h(
    "div.row.member-actions",
    member.role === "voter"
      ? id !== cluster.leader && action(`Transfer leadership to ${name}`, "crown", transferLeadership)
      : !member.pending && action(`Promote ${name}`, "arrow-up", promoteMember),
    action(`Change ${name}`, "edit", changeMember),
    action(`Remove ${name}`, "trash", removeMember),
  );
}

/**
 * @param {Cluster} cluster
 * @param {import("../../lib/types.js").Status} status
 * @param {import("./series.js").Series | null} series
 */
export function membersCard(cluster, status, series) {
  /** @param {Member} member */
  const samplesOf = ({ id, reachable }) => reachable ? series?.members.find((member) => member.id === id) : undefined;
  /** @type {{ title: string, cell: (member: Member) => import("../../lib/dom.js").Child, align?: string }[]} */
  const columns = [
    {
      title: "Member",
      cell: ({ id, name, peer_addr }) => [
        h("strong", name),
        id === status.id && h("span.muted.small", " (this node)"),
        h("div.muted.small.wrap", peer_addr),
      ],
    },
    { title: "Data centre", cell: ({ zone }) => zone || "–" },
    { title: "Role", cell: (member) => roleBadge(member, cluster) },
    {
      title: "Status",
      cell: (member) => h("span.zone-member", dot(memberState(member).tone), memberState(member).label),
    },
    { title: "Round trip", align: "right", cell: ({ rtt_ms }) => latency(rtt_ms) },
    { title: "Lag", align: "right", cell: ({ lag_entries }) => count(lag_entries) },
    { title: "fsync", align: "right", cell: (member) => latency(latest(samplesOf(member)?.series?.fsync_ms)) },
    { title: "Disk", cell: (member) => disk(samplesOf(member)) },
    { title: "Version", cell: ({ version }) => version ?? "–" },
  ];
  if (isAdmin()) columns.push({ title: "", cell: (member) => actions(member, cluster) });
  const disabled = !hasLeader(cluster);
  const add = button("Add member", { icon: "plus", small: true, key: "add-member", disabled, onclick: addMember });
  const subtitle = !isAdmin() ? "Changes need the admin permission" : disabled && "Changes need a leader";
  const rows = cluster.members.toSorted((a, b) => a.name.localeCompare(b.name, "en", { numeric: true }));
  return card(
    { title: "Members", subtitle, actions: isAdmin() && add, flush: true },
    table({ label: "Members", columns, rows }),
  );
}
