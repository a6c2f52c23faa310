// Detects the format of a value, indents JSON, and splits large values into parts. Nothing here changes a stored byte.

import { toText } from "../../lib/bytes.js";

/** @typedef {"text" | "json" | "yaml" | "hex"} Format */
/** @typedef {{start: number, end: number, line: number}} Part A range of bytes, and the number of its first line. */

const [TAB, LF, CR, SPACE, QUOTE, COMMA, COLON, BACKSLASH] = [...'\t\n\r ",:\\'].map((c) => c.charCodeAt(0));

/** Indentation can grow with the square of the input. Beyond this size, JSON is shown as it is stored. */
const INDENTED_BYTES_MAX = 32 * 1024 * 1024;

/** @param {Uint8Array} bytes */
export function hasBom(bytes) {
  return bytes[0] === 0xef && bytes[1] === 0xbb && bytes[2] === 0xbf;
}

/**
 * Why a text is not JSON; `null` if it is.
 * @param {string} text
 */
export function jsonError(text) {
  try {
    JSON.parse(text.replace(/^\ufeff/, ""));
    return null;
  } catch (error) {
    return /** @type {Error} */ (error).message;
  }
}

/** @param {string} text */
function looksLikeYaml(text) {
  const lines = text.slice(0, 4096).replace(/^\ufeff/, "").split("\n", 40).filter((line) => !/^\s*(#|$)/.test(line));
  if (lines.length < 2) return false;
  const isYaml = (/** @type {string} */ line) => /^(---|- |["']?[\w./-]+["']?:(\s|$))/.test(line);
  return isYaml(lines[0]) && lines.every((line) => /^\s/.test(line) || isYaml(line));
}

/**
 * @param {Uint8Array} bytes
 * @param {string} key
 * @returns {Format}
 */
export function detectFormat(bytes, key = "") {
  const text = toText(bytes);
  // deno-lint-ignore no-control-regex
  if (text === null || /[\x00-\x08\x0e-\x1a\x1c-\x1f]/.test(text)) return "hex";
  if (/^\s*[[{]/.test(text) && jsonError(text) === null) return "json";
  return /\.ya?ml$/.test(key) || looksLikeYaml(text) ? "yaml" : "text";
}

/** @param {number} byte */
function isBlank(byte) {
  return byte === SPACE || byte === LF || byte === CR || byte === TAB;
}

/**
 * Writes indented JSON to `out`, or only measures it if `out` is empty. Returns its length.
 * @param {Uint8Array} bytes valid JSON
 * @param {Uint8Array} out filled with spaces
 */
function writeIndented(bytes, out) {
  let [length, depth, inString, justOpened] = [0, 0, false, false];
  const put = (/** @type {number} */ byte) => {
    if (length < out.length) out[length] = byte;
    length++;
  };
  const newLine = () => {
    put(LF);
    length += 2 * depth;
  };
  for (let at = 0; at < bytes.length; at++) {
    const byte = bytes[at];
    if (inString) {
      put(byte);
      if (byte === BACKSLASH) put(bytes[++at]);
      else inString = byte !== QUOTE;
    } else if (!isBlank(byte)) {
      const closes = byte === 0x5d || byte === 0x7d;
      if (closes) depth--;
      if (closes !== justOpened) newLine();
      put(byte);
      justOpened = byte === 0x5b || byte === 0x7b;
      inString = byte === QUOTE;
      if (justOpened) depth++;
      else if (byte === COMMA) newLine();
      else if (byte === COLON) put(SPACE);
    }
  }
  return length;
}

/**
 * Changes only the white space between tokens: numbers, escapes, and the order and duplicates of fields stay as written.
 * Returns `null` if the bytes are not JSON, or the result would be too large.
 * @param {Uint8Array} bytes
 */
export function indentJson(bytes, bytesMax = INDENTED_BYTES_MAX) {
  const text = toText(bytes);
  if (text === null || jsonError(text) !== null) return null;
  const length = writeIndented(bytes, new Uint8Array());
  if (length > bytesMax) return null;
  const out = new Uint8Array(length).fill(SPACE);
  writeIndented(bytes, out);
  return out;
}

/**
 * Splits after a line where possible, and never inside a character or a CRLF. There is at least one part.
 * @param {Uint8Array} bytes
 * @param {number} bytesMax
 * @param {number} linesMax
 */
export function splitParts(bytes, bytesMax, linesMax) {
  /** @type {Part[]} */
  const parts = [];
  let [start, line] = [0, 1];
  do {
    const limit = Math.min(start + bytesMax, bytes.length);
    let [end, lines, afterLine] = [start, 0, start];
    for (; end < limit && lines < linesMax; end++) {
      if (bytes[end] !== LF) continue;
      lines++;
      afterLine = end + 1;
    }
    if (end < bytes.length && lines > 0) end = afterLine;
    else if (end < bytes.length) {
      for (let back = 0; back < 3 && (bytes[end] & 0xc0) === 0x80; back++) end--;
      if (bytes[end] === LF && bytes[end - 1] === CR) end--;
    }
    parts.push({ start, end, line });
    [start, line] = [end, line + lines];
  } while (start < bytes.length);
  return parts;
}

/**
 * @param {Uint8Array} bytes
 * @param {number} width bytes per row
 */
export function hexRows(bytes, width = 16) {
  const rows = [];
  for (let offset = 0; offset < bytes.length; offset += width) {
    const row = [...bytes.subarray(offset, offset + width)];
    const text = row.map((byte) => byte >= SPACE && byte < 0x7f ? String.fromCharCode(byte) : "·").join("");
    rows.push({ offset, hex: row.map((byte) => byte.toString(16).padStart(2, "0")).join(" "), text });
  }
  return rows;
}
