// The health summary at the top of the Cluster page: overall status, what to do, and key metrics.

import { h } from "../../lib/dom.js";
import { compact, count, latency, plural } from "../../lib/format.js";
import { hasLeader, verdictOf } from "../../lib/verdict.js";
import { toneIcon } from "../../ui/icons.js";
import { stat } from "../../ui/layout.js";
import { highest, latest, READS, total, WRITES } from "./series.js";

/** @typedef {import("../../lib/types.js").Cluster} Cluster */
/** @typedef {import("../../lib/types.js").Status} Status */
/** @typedef {import("./series.js").Series} Series */

/** @param {Cluster} cluster */
function witnessNote({ witness }) {
  if (!witness) return "";
  if (witness.stale) return "; witness unknown";
  return `; witness ${witness.engaged ? "engaged" : witness.unreachable_from.length ? "unreachable" : "on standby"}`;
}

/** @param {Cluster} cluster */
function zoneTolerance({ zones, members }) {
  const label = "Can survive losing";
  if (members.every((member) => !member.zone)) return stat("Data centres", "–", "No member has a zone");
  // A data centre that is down already cannot fail.
  const isUp = (/** @type {string} */ zone) => members.some((member) => member.zone === zone && member.reachable);
  const up = zones.filter((zone) => zone.voters > 0 && isUp(zone.zone));
  const spare = up.filter((zone) => zone.may_fail_now);
  const note = `of ${plural(up.length, "data centre")}`;
  if (!spare.length) return stat(label, h("span.text-warn", "None"), note);
  if (spare.length === up.length) return stat(label, "Any one", note);
  return stat(label, spare.map(({ zone }) => zone || "(no zone)").join(" or "), "but no other data centre");
}

/**
 * @param {Cluster} cluster
 * @param {Status} status
 * @param {Series | null} series
 */
function figures(cluster, status, series) {
  const { quorum } = cluster;
  const leader = hasLeader(cluster) ? cluster.members.find((member) => member.id === cluster.leader) : null;
  const tone = quorum.reachable < quorum.needed ? "text-bad" : quorum.reachable < quorum.voters && "text-warn";
  const [requests, writes] = [[...READS, ...WRITES], WRITES].map((names) => series && latest(total(series, names)));
  const [median, tail] = ["write_p50_ms", "write_p99_ms"].map((name) => series && latest(highest(series, name)));
  const term = `Term ${count(cluster.term)}`;
  const compacted = status.compacted_revision;
  return h(
    "div.verdict-figures",
    stat("Leader", leader?.name ?? h("span.text-bad", "None"), leader?.zone ? `${term}, in ${leader.zone}` : term),
    stat(
      "Voters reachable",
      h("span", { class: tone }, `${quorum.reachable} of ${quorum.voters}`),
      `A quorum is ${quorum.needed}${witnessNote(cluster)}`,
    ),
    zoneTolerance(cluster),
    stat("Requests per second", compact(requests), writes !== null && `${compact(writes)} are writes`),
    stat("Write latency, p99", latency(tail), median !== null && `Median ${latency(median)}`),
    stat("Revision", count(status.revision), compacted ? `History from ${count(compacted)}` : "Never compacted"),
  );
}

/**
 * Links to the consoles of the other members.
 * @param {Cluster} cluster
 * @param {Status} status
 */
function otherConsoles(cluster, status) {
  const others = cluster.members.filter((member) => member.id !== status.id && /^https?:\/\//.test(member.client_url));
  const links = others.map(({ name, client_url }) =>
    h("a", { href: `${client_url}/console/`, rel: "noreferrer" }, name)
  );
  return others.length > 0 && h("p.row", h("span.muted", "Other consoles:"), links);
}

/**
 * @param {import("../../lib/poll.js").PollState<import("../../lib/types.js").Health>} state
 * @param {Series | null} series
 */
export function summary(state, series) {
  const { tone, title, impact, action } = verdictOf(state);
  const { cluster, status } = state.data ?? {};
  const mayBeCutOff = cluster && (Boolean(state.error) || !status?.ready || !hasLeader(cluster));
  return h(
    "section.card.verdict",
    { "data-tone": tone, "aria-label": "Verdict" },
    h(
      "div.verdict-text",
      h("span.verdict-icon", toneIcon(tone)),
      h(
        "div.grow",
        h("h1", title),
        h("p", impact),
        action && h("p.verdict-action", h("strong", "What to do: "), action),
        mayBeCutOff && status && otherConsoles(cluster, status),
      ),
    ),
    cluster?.members.length && status ? figures(cluster, status, series) : null,
  );
}
