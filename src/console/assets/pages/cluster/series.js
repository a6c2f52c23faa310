// Reads and combines the members' samples from `GET /v1/cluster/series`. A missing sample stays missing; it is never 0.

/** @typedef {(number | null)[]} Samples */
/**
 * @typedef {object} MemberSeries
 * @property {number} id
 * @property {string} name
 * @property {string} status
 * @property {number | null} disk_full_in_seconds
 * @property {Record<string, Samples> | null} series
 */
/** @typedef {{ from: number, to: number, rtt_ms: number | null, usual_rtt_ms: number | null }} Link */
/**
 * @typedef {object} Series
 * @property {number} step_seconds
 * @property {number} start_unix_ms
 * @property {number} points
 * @property {MemberSeries[]} members
 * @property {Link[]} links
 */

export const READS = ["http_reads_per_second", "grpc_reads_per_second"];
export const WRITES = ["http_writes_per_second", "grpc_writes_per_second"];

/**
 * @param {Series} series
 * @param {MemberSeries[]} members
 * @param {string[]} names
 * @param {(values: number[]) => number} combine
 * @returns {Samples}
 */
function combined(series, members, names, combine) {
  const rows = members.flatMap((member) => names.map((name) => member.series?.[name] ?? []));
  return Array.from({ length: series.points }, (_, at) => {
    const values = rows.map((row) => row[at]).filter((value) => typeof value === "number");
    return values.length ? combine(values) : null;
  });
}

/**
 * The sum of the named series.
 * @param {Series} series
 * @param {string[]} names
 * @param {MemberSeries[]} [members]
 */
export function total(series, names, members = series.members) {
  const sums = combined(series, members, names, (values) => values.reduce((sum, value) => sum + value));
  // Omit the newest sum while a member's sample is missing from it; the chart would show a false drop.
  const counts = combined(series, members, names, (values) => values.length);
  if ((counts.at(-1) ?? 0) < (counts.at(-2) ?? 0)) sums[sums.length - 1] = null;
  return sums;
}

/**
 * The highest value of any member. Percentiles cannot be added or averaged.
 * @param {Series} series
 * @param {string} name
 */
export function highest(series, name) {
  const samples = combined(series, series.members, [name], (values) => Math.max(...values));
  // Omit the newest point until all members have reported it.
  return total(series, WRITES).at(-1) === null ? [...samples.slice(0, -1), null] : samples;
}

/**
 * The newest sample, unless it is older than three steps.
 * @param {Samples | undefined} samples
 */
export function latest(samples) {
  return samples?.slice(-3).findLast((value) => value !== null) ?? null;
}
