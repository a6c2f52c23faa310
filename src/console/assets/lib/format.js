// Formats numbers, sizes, durations and times. A missing value is shown as a dash.

/** @typedef {number | null | undefined} Maybe */

const MISSING = "–";

/** @param {number} value */
const short = (value) => String(Math.abs(value) >= 100 ? Math.round(value) : Number(value.toPrecision(3)));

/** @param {number} value */
const two = (value) => String(value).padStart(2, "0");

/** @param {Maybe | string} value A string is an integer too large for a number. */
export function count(value) {
  if (value === null || value === undefined) return MISSING;
  return (typeof value === "string" ? BigInt(value) : value).toLocaleString("en-US");
}

/** @param {Maybe} value */
export function compact(value) {
  if (value === null || value === undefined) return MISSING;
  if (value >= 999_500) return `${short(value / 1e6)}M`;
  return value >= 999.5 ? `${short(value / 1e3)}k` : short(Math.round(value * 100) / 100);
}

/** @param {Maybe} bytes */
export function size(bytes) {
  if (bytes === null || bytes === undefined) return MISSING;
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
  let unit = 0;
  for (; Math.abs(bytes) >= 1024 && unit < units.length - 1; unit++) bytes /= 1024;
  return `${unit ? short(bytes) : Math.round(bytes)} ${units[unit]}`;
}

/** @param {Maybe} ms */
export function latency(ms) {
  if (ms === null || ms === undefined) return MISSING;
  if (ms >= 999.5) return `${short(ms / 1000)} s`;
  return `${Number(ms.toFixed(ms >= 10 ? 0 : ms >= 1 ? 1 : 2))} ms`;
}

/** @param {Maybe} ms */
export function duration(ms) {
  if (ms === null || ms === undefined) return MISSING;
  if (ms < 999.5) return `${Math.round(Math.max(ms, 0))} ms`;
  const seconds = Math.round(ms / 1000);
  /** @type {(size: number, unit: string, smallSize: number, smallUnit: string) => string} */
  const pair = (size, unit, smallSize, smallUnit) => {
    const [large, small] = [Math.floor(seconds / size), Math.floor(seconds % size / smallSize)];
    return small && (large < 10 || unit === "h") ? `${large} ${unit} ${small} ${smallUnit}` : `${large} ${unit}`;
  };
  if (seconds < 60) return `${seconds} s`;
  if (seconds < 3600) return pair(60, "min", 1, "s");
  return seconds < 86400 ? pair(3600, "h", 60, "min") : pair(86400, "d", 3600, "h");
}

/** @param {Maybe} unixMs */
export function ago(unixMs) {
  if (unixMs === null || unixMs === undefined) return MISSING;
  const distance = Math.abs(Date.now() - unixMs);
  if (distance < 2000) return "just now";
  const text = duration(distance < 60_000 ? distance : distance - distance % 60_000);
  return unixMs < Date.now() ? `${text} ago` : `in ${text}`;
}

/**
 * The local time of day.
 * @param {number} unixMs
 */
export function clockTime(unixMs) {
  const date = new Date(unixMs);
  return [date.getHours(), date.getMinutes(), date.getSeconds()].map(two).join(":");
}

/**
 * The offset of local time from UTC at a moment.
 * @param {number} unixMs
 */
export function zoneAt(unixMs) {
  const minutes = -new Date(unixMs).getTimezoneOffset();
  const offset = Math.abs(minutes);
  return offset ? `${minutes > 0 ? "+" : "-"}${two(Math.floor(offset / 60))}:${two(offset % 60)}` : "UTC";
}

/**
 * The local time of day, with the offset from UTC.
 * @param {number} unixMs
 */
export const zonedClockTime = (unixMs) => `${clockTime(unixMs)} ${zoneAt(unixMs)}`;

/**
 * The local date and time, with the offset from UTC.
 * @param {Maybe} unixMs
 */
export function dateTime(unixMs) {
  if (unixMs === null || unixMs === undefined) return MISSING;
  const date = new Date(unixMs);
  return `${date.getFullYear()}-${two(date.getMonth() + 1)}-${two(date.getDate())} ${zonedClockTime(unixMs)}`;
}

/** @param {number} unixMs */
export const utcDateTime = (unixMs) => `${new Date(unixMs).toISOString().slice(0, 19).replace("T", " ")} UTC`;

/**
 * @param {number} amount
 * @param {string} one
 * @param {string} [many]
 */
export function plural(amount, one, many = `${one}s`) {
  return `${count(amount)} ${amount === 1 ? one : many}`;
}

/** @param {string[]} items */
export function list(items) {
  return new Intl.ListFormat("en-GB").format(items);
}

/**
 * Quotes the text, if necessary, so that a POSIX shell reads it as one argument.
 * @param {string} text
 */
export function shellQuote(text) {
  return /^[\w@%+=:,./-]+$/.test(text) ? text : `'${text.replaceAll("'", "'\\''")}'`;
}

/**
 * Capitalizes an API message and adds a full stop. A first word that may be a name, such as `n1`, keeps its case.
 * @param {string} text
 */
export function sentence(text) {
  const capitalized = /^[a-z]+[ ,]/.test(text) ? text[0].toUpperCase() + text.slice(1) : text;
  return !text || /[.?!]$/.test(text) ? capitalized : `${capitalized}.`;
}
