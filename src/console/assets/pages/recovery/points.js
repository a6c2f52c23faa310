// Parses restore points, and checks whether an archive can restore them. The rules match `backup::restore::plan`.

/** @typedef {{ index: number, revision: number | null, time_unix_ms: number | null }} Position */
/**
 * @typedef {object} Archive
 * @property {string} url
 * @property {string} cluster
 * @property {boolean} encrypted
 * @property {Record<string, string>} store_options
 * @property {{ from: Position, to: Position }[]} windows
 * @property {(Position & { bytes: number })[]} fulls
 * @property {boolean} truncated Older windows or snapshots are not listed.
 */
/** @typedef {{ from: number, to: number }} Span Both ends are included. */
/** @typedef {{ kind: "time" | "revision", value: number } | { kind: "latest" }} Point */

const TIME = /^(\d{4}-\d\d-\d\d)[T ](\d\d:\d\d)(:\d\d)?(?:\.(\d{1,9}))? ?(?:Z|UTC|([+-])([01]\d)(?::?([0-5]\d))?)?$/i;

/**
 * Formats a time for `--to-time`.
 * @param {number} unixMs
 */
export const utc = (unixMs) => new Date(unixMs).toISOString().replace(".000Z", "Z");

/** @param {Point} point */
export function textOf(point) {
  if (point.kind === "latest") return "latest";
  return point.kind === "time" ? utc(point.value) : String(point.value);
}

/**
 * Reads "latest", a revision, or a time. A time without an offset is in UTC, as on the command line.
 * @param {string} text
 * @returns {Point | null}
 */
export function parsePoint(text) {
  if (text.toLowerCase() === "latest") return { kind: "latest" };
  if (/^\d{1,15}$/.test(text)) return { kind: "revision", value: Number(text) };
  const match = TIME.exec(text);
  if (!match) return null;
  const [, date, time, seconds = ":00", fraction = "", sign = "+", hours = "0", minutes = "0"] = match;
  const written = `${date}T${time}${seconds}.${fraction.padEnd(3, "0").slice(0, 3)}Z`;
  const value = Date.parse(written);
  // Date.parse turns 30 February into a day in March.
  if (Number.isNaN(value) || new Date(value).toISOString() !== written) return null;
  return { kind: "time", value: value - Number(`${sign}1`) * (Number(hours) * 60 + Number(minutes)) * 60_000 };
}

/**
 * The restorable times or revisions, oldest first.
 * @param {Archive} archive
 * @param {"time" | "revision"} kind
 * @returns {Span[]}
 */
export function spansOf({ windows }, kind) {
  return windows.flatMap(({ from, to }) => {
    const first = kind === "time" ? from.time_unix_ms : from.revision;
    // Without a last revision, only reading the archive shows how far it reaches.
    const last = kind === "time" ? to.time_unix_ms : to.revision ?? Infinity;
    return first === null || last === null ? [] : [{ from: first, to: Math.max(first, last) }];
  }).sort((a, b) => a.from - b.from);
}

/**
 * The restorable value that is closest to `value`. A direction prefers those on one side of it.
 * @param {Span[]} spans At least one.
 * @param {number} value
 * @param {number} [direction] Negative for earlier, positive for later.
 */
export function nearest(spans, value, direction = 0) {
  const candidates = spans.map(({ from, to }) => Math.min(Math.max(value, from), to));
  const preferred = candidates.filter((candidate) => (candidate - value) * direction >= 0);
  return (preferred.length ? preferred : candidates)
    .reduce((best, candidate) => Math.abs(candidate - value) < Math.abs(best - value) ? candidate : best);
}

/**
 * Why the point cannot be restored, with a point to use instead. Null if it can be restored.
 * @param {Archive} archive
 * @param {Point} point
 * @returns {{ reason: string, instead: Point } | null}
 */
export function obstacle(archive, point) {
  if (point.kind === "latest") return null;
  const { kind, value } = point;
  const spans = spansOf(archive, kind);
  if (!spans.length) return { reason: `The archive records no ${kind}s.`, instead: { kind: "latest" } };
  // Suggest an earlier point rather than a later one: a restore usually has to stop before a bad write.
  /** @type {Point} */
  const instead = { kind, value: nearest(spans, value, -1) };
  if (instead.value === value) return null;
  const edge = `${kind === "revision" ? "revision " : ""}${textOf(instead)}`;
  if (instead.value > value) {
    // `truncated` covers both windows and snapshots. An earlier window can exist only if the windows were truncated.
    const mayBeOlder = archive.truncated && archive.windows.length >= archive.fulls.length;
    return mayBeOlder ? null : { reason: `The archive begins at ${edge}.`, instead };
  }
  if (spans.some((span) => span.from > value)) {
    return { reason: `It lies in a gap of the archive. The last point before the gap is ${edge}.`, instead };
  }
  return {
    reason: `The archive ends at ${edge}. It does not show what was written later.`,
    instead: { kind: "latest" },
  };
}
