// The top of the page: the verdict, what to do, and the few figures that back it up.

import { h } from "../../lib/dom.js";
import { compact, count, latency, list } from "../../lib/format.js";
import { hasLeader, verdictOf } from "../../lib/verdict.js";
import { toneIcon } from "../../ui/icons.js";
import { stat } from "../../ui/layout.js";
import { highest, latest, READS, total, WRITES } from "./series.js";

/** @typedef {import("../../lib/types.js").Cluster} Cluster */
/** @typedef {import("../../lib/types.js").Status} Status */
/** @typedef {import("./series.js").Series} Series */

/** @param {Cluster} cluster */
function zoneTolerance({ zones = [], members }) {
  const label = "Data centre that may fail";
  if (members.every((member) => !member.zone)) return stat(label, "–", "No member has a --zone");
  // A data centre that is down already cannot fail.
  const isUp = (/** @type {string} */ zone) => members.some((member) => member.zone === zone && member.reachable);
  const withVoters = zones.filter((zone) => zone.voters > 0);
  const spare = withVoters.filter((zone) => zone.may_fail_now && isUp(zone.zone));
  if (!spare.length) return stat(label, h("span.text-warn", "None"), "The quorum needs each one");
  if (spare.length === withVoters.length) return stat(label, "Any one", `of ${withVoters.length}`);
  return stat(label, `${spare.length} of ${withVoters.length}`, list(spare.map(({ zone }) => zone || "(no zone)")));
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
  const term = `term ${count(cluster.term)}`;
  return h(
    "div.verdict-figures",
    stat("Leader", leader?.name ?? h("span.text-bad", "None"), leader?.zone ? `${leader.zone}, ${term}` : term),
    stat(
      "Voters reachable",
      h("span", { class: tone }, `${quorum.reachable} of ${quorum.voters}`),
      `A quorum is ${quorum.needed}`,
    ),
    zoneTolerance(cluster),
    stat("Requests per second", compact(requests), writes !== null && `${compact(writes)} are writes`),
    stat("Write latency, p99", latency(tail), median !== null && `Median ${latency(median)}`),
    stat("Revision", count(status.revision), `History from ${count(Math.max(status.compacted_revision, 1))}`),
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
