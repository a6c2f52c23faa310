// The Cluster page: health summary, alarms, members, events, charts of the last hour, and replica verification.

import { alarmsOf } from "../../lib/alarms.js";
import { get } from "../../lib/api.js";
import { h, update } from "../../lib/dom.js";
import { health } from "../../lib/health.js";
import { poll } from "../../lib/poll.js";
import { freshness, isStale, loading } from "../../ui/states.js";
import { alarmsCard } from "./alarms.js";
import { eventsCard } from "./events.js";
import { membersCard } from "./members.js";
import { loadRunbooks } from "./runbook.js";
import { summary } from "./summary.js";
import { topologyCard } from "./topology.js";
import { trends } from "./trends.js";
import { verificationCard } from "./verification.js";

/**
 * The cluster with its quarantined members marked; null while the node knows no members.
 * @param {import("../../lib/types.js").Health} data
 */
function clusterOf(data) {
  if (!data.cluster?.members.length) return null;
  const names = alarmsOf(data).filter(({ name }) => name === "replica_quarantined").map(({ subject }) => subject);
  const members = data.cluster.members.map((member) => ({ ...member, isQuarantined: names.includes(member.name) }));
  return { ...data.cluster, members };
}

/** @param {import("../../lib/router.js").Page} page */
export function render({ root, signal }) {
  /** @type {import("../../lib/poll.js").Poller<import("./series.js").Series>} */
  const series = poll((signal) => get("/v1/cluster/series", { signal }), { signal, intervalMs: 10_000 });
  const charts = trends(series);
  const [verdict, alarms, topology] = [h("div.stack"), h("div.stack"), h("div.stack")];
  const members = h("div.stack.members");
  const details = h(
    "div.stack.cluster-details",
    h("div.cluster-overview", topology, charts.traffic),
    members,
    eventsCard(signal),
    charts.storage,
    verificationCard(signal),
  );

  function draw() {
    const { data, error } = health.state;
    const recent = isStale(series) ? null : series.state.data;
    const cluster = data && clusterOf(data);
    update(verdict, data || error ? summary(health.state, recent) : loading());
    update(alarms, data && alarmsCard(alarmsOf(data), data.alarms?.silent ?? []));
    update(topology, data && cluster && topologyCard(cluster, data.status, recent));
    update(members, data && cluster && membersCard(cluster, data.status, recent));
    details.hidden = !cluster;
    root.classList.toggle("is-stale", Boolean(error));
  }

  root.append(h("div.cluster-top", verdict, freshness(health, signal)), alarms, details);
  // Now, because this node may be down when a runbook is needed. Opening one tries again, and reports the error.
  loadRunbooks().catch(() => {});
  health.subscribe(draw, signal);
  series.subscribe(draw);
  draw();
}
