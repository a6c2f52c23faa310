// The charts of the last hour: throughput and latency, and the growth of disk usage and history.

import { h, update } from "../../lib/dom.js";
import { messageOf } from "../../lib/errors.js";
import { compact, duration, latency, list, sentence, size, zoneAt, zonedClockTime } from "../../lib/format.js";
import { segmented } from "../../ui/controls.js";
import { card } from "../../ui/layout.js";
import { chart } from "./chart.js";
import { highest, READS, total, WRITES } from "./series.js";

/** @typedef {import("./series.js").Series} Series */
/** @typedef {import("./chart.js").Line} Line */

const WINDOWS = [{ value: "300", label: "5 min" }, { value: "900", label: "15 min" }, { value: "3600", label: "1 h" }];
const POINTS_MIN = 7;

/**
 * @param {Series} series
 * @param {string[]} names
 * @returns {Line[]}
 */
function perMember(series, names) {
  return series.members.map((member, colour) => ({
    label: member.name,
    samples: total(series, names, [member]),
    colour,
  }));
}

/**
 * The lines of each chart, in the order of the charts.
 * @param {Series} series
 * @returns {Line[][]}
 */
function linesOf(series) {
  return [
    [
      { label: "Writes", samples: total(series, WRITES), colour: 0 },
      { label: "Reads", samples: total(series, READS), colour: 1 },
      { label: "Errors", samples: total(series, ["errors_per_second"]), colour: 2 },
    ],
    [
      { label: "Write p99", samples: highest(series, "write_p99_ms"), colour: 0 },
      { label: "p50", samples: highest(series, "write_p50_ms"), colour: 0, dashed: true },
      { label: "Read p99", samples: highest(series, "read_p99_ms"), colour: 1 },
      { label: "p50", samples: highest(series, "read_p50_ms"), colour: 1, dashed: true },
    ],
    perMember(series, ["state_bytes", "log_bytes", "snapshot_bytes"]),
    [{ label: "Not compacted", samples: highest(series, "history_bytes"), colour: 0 }],
    perMember(series, ["fsync_ms"]),
  ];
}

/**
 * The indexes to show. Samples begin when a member starts, so the empty time before them is left out.
 * @param {Series} series
 * @param {number} seconds
 */
function rangeOf(series, seconds) {
  const samples = total(series, WRITES);
  const end = samples.at(-1) === null ? series.points - 1 : series.points;
  const first = Math.min(samples.findIndex((value) => value !== null), end - POINTS_MIN);
  return { from: Math.max(first, end - Math.round(seconds / series.step_seconds) - 1, 0), end };
}

/**
 * The subtitle of the charts: the period shown and the members without samples, or since when the data is stale.
 * @param {import("../../lib/poll.js").PollState<Series>} state
 * @param {number} spanMs
 */
function coverage({ data, error, at }, spanMs) {
  if (error && at) return h("span.text-warn", `Stale since ${zonedClockTime(at)}`);
  const missing = (data?.members ?? []).filter((member) => !member.series).map((member) => member.name);
  return [
    spanMs > 3_500_000 ? "Last hour" : `Last ${duration(spanMs)}`,
    missing.length > 0 && h("span.text-warn", `, without ${list(missing)}`),
    ` · local time (${zoneAt(Date.now())})`,
  ];
}

/** @param {import("../../lib/poll.js").Poller<Series>} poller */
export function trends(poller) {
  const charts = [
    chart("Requests per second", compact, { hasArea: true }),
    chart("Latency", latency),
    chart("Data on disk", size, { base: 1024 }),
    chart("History", size, { base: 1024, hasArea: true }),
    chart("fsync time", latency),
  ];
  const subtitles = [h("span"), h("span")];
  let seconds = 3600;

  function draw() {
    const { data, error } = poller.state;
    if (!data) {
      if (error) charts.forEach(({ show }) => show({ lines: [], startMs: 0, stepMs: 0 }, sentence(messageOf(error))));
      return;
    }
    const { from, end } = rangeOf(data, seconds);
    const stepMs = data.step_seconds * 1000;
    const hasSamples = total(data, WRITES).some((value) => value !== null);
    const ifEmpty = hasSamples
      ? "No activity in this period"
      : `The first sample comes ${data.step_seconds} s after a start`;
    linesOf(data).forEach((all, index) => {
      const lines = all.map((line) => ({ ...line, samples: line.samples.slice(from, end) }));
      charts[index].show({ lines, startMs: data.start_unix_ms + from * stepMs, stepMs }, ifEmpty);
    });
    for (const subtitle of subtitles) update(subtitle, coverage(poller.state, (end - from - 1) * stepMs));
  }

  const window = segmented("Period", WINDOWS, String(seconds), (value) => {
    seconds = Number(value);
    draw();
  });
  poller.subscribe(draw);
  const elements = charts.map(({ element }) => element);
  return {
    traffic: card({ title: "Traffic", subtitle: subtitles[0], actions: window }, h("div.stack", elements.slice(0, 2))),
    storage: card({ title: "Storage", subtitle: subtitles[1] }, h("div.grid.storage", elements.slice(2))),
  };
}
