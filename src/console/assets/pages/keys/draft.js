// A value that is being edited, and its lossless conversion to and from the text of a text area.
//
// A text area turns every line end into LF and holds only Unicode. So the draft is kept as bytes, and each mode records
// what the text area would lose. A large value is edited one part at a time; the other parts keep their bytes.

import { concat, show, toBytes, toText, unshow } from "../../lib/bytes.js";
import { pack, unpack } from "./bytestring.js";
import { detectFormat, hasBom, hexRows, splitParts } from "./formats.js";

/** @typedef {"text" | "escaped" | "hex"} Mode */

/** Bytes per part. A text area lays out all of its text at once, which takes seconds for megabytes. */
const PART_BYTES = { text: 128 * 1024, escaped: 32 * 1024, hex: 32 * 1024 };
const PART_LINES = 5000;

/**
 * @param {string} text
 * @returns {"LF" | "CRLF" | "mixed"}
 */
export function lineEnds(text) {
  if (!text.includes("\r")) return "LF";
  return /\r(?!\n)|(?<!\r)\n/.test(text) ? "mixed" : "CRLF";
}

/**
 * Whether a text area can hold this value as plain text without loss.
 * @param {Uint8Array} bytes
 */
export function isPlainText(bytes) {
  const text = toText(bytes);
  return text !== null && !text.includes("\0") && lineEnds(text) !== "mixed";
}

/**
 * @param {Uint8Array} bytes
 * @returns {Mode}
 */
function bestMode(bytes) {
  if (isPlainText(bytes)) return detectFormat(bytes) === "hex" ? "hex" : "text";
  return bytes.includes(0) ? "hex" : "escaped";
}

/** @param {string} text */
function parseHex(text) {
  const bad = text.search(/[^\s\da-fA-F]/);
  if (bad >= 0) {
    const line = text.slice(0, bad).split("\n").length;
    throw new SyntaxError(`Line ${line} has "${text[bad]}", which is not a hexadecimal digit. Use 0-9 and a-f.`);
  }
  const odd = text.split(/\s+/).find((group) => group.length % 2 === 1);
  if (odd) throw new SyntaxError(`"${odd.slice(0, 16)}" has an odd number of digits. Write two digits for each byte.`);
  return Uint8Array.from(text.match(/\S\S/g) ?? [], (pair) => parseInt(pair, 16));
}

export class Draft {
  /**
   * @param {Uint8Array} bytes
   * @param {Mode} [mode] "text" is used only if it loses nothing
   */
  constructor(bytes, mode) {
    /** @type {Mode} */
    this.mode = mode && (mode !== "text" || isPlainText(bytes)) ? mode : bestMode(bytes);
    this.hasBom = this.mode === "text" && hasBom(bytes);
    this.hasCrlf = this.mode === "text" && bytes.includes(13);
    const body = bytes.subarray(this.hasBom ? 3 : 0);
    const parts = splitParts(body, PART_BYTES[this.mode], PART_LINES);
    /** @type {Uint8Array[]} */
    this.parts = parts.map(({ start, end }) => body.subarray(start, end));
  }

  /** @param {number} part */
  text(part) {
    const bytes = this.parts[part];
    if (this.mode === "hex") return hexRows(bytes).map((row) => row.hex).join("\n");
    if (this.mode === "escaped") return pack(bytes).replace(/[^\n\t]+/g, (run) => show(unpack(run)));
    return (toText(bytes) ?? "").replaceAll("\r\n", "\n");
  }

  /**
   * @param {number} part
   * @param {string} text
   * @throws {SyntaxError} for invalid hex; the draft is then unchanged
   */
  setText(part, text) {
    if (this.mode === "hex") this.parts[part] = parseHex(text);
    else if (this.mode === "escaped") this.parts[part] = unshow(text);
    else this.parts[part] = toBytes(this.hasCrlf ? text.replaceAll("\n", "\r\n") : text);
  }

  get size() {
    return this.parts.reduce((sum, part) => sum + part.length, this.hasBom ? 3 : 0);
  }

  bytes() {
    return concat(this.hasBom ? "\ufeff" : "", ...this.parts);
  }
}
