// Shows the difference between two values as a unified diff, one part at a time.

import { equal, toBytes, toText } from "../../lib/bytes.js";
import { fill, h } from "../../lib/dom.js";
import { count, plural } from "../../lib/format.js";
import { pack, unpack } from "./bytestring.js";
import { diffLines, diffRows, splitLines } from "./diff.js";
import { detectFormat, indentJson } from "./formats.js";
import { encryptionOf, fieldTreeOf } from "./kubernetes.js";
import { pager } from "./parts.js";
import { visible } from "./value-view.js";

/** @typedef {"text" | "json" | "hex" | "fields" | "encrypted"} Form */

const PART_ROWS = 400;
/** A longer line is cut to this many bytes around its first difference. */
const LINE_BYTES_MAX = 1000;
const WORD_BYTES_MAX = 16;
/** Larger JSON is compared as it is stored: splitting millions of lines would block the page. */
const INDENTED_BYTES_MAX = 8 * 1024 * 1024;
const HEX_WIDTH = 16;

/**
 * The readable form of a Kubernetes value that is protobuf or encrypted; null for any other value.
 * @param {Uint8Array} bytes
 */
function kubernetesForm(bytes) {
  const encryption = encryptionOf(bytes);
  const text = encryption ? `Encrypted (${encryption}), ${plural(bytes.length, "byte")}\n` : fieldTreeOf(bytes)?.text;
  return text ? toBytes(text) : null;
}

/**
 * The lines to compare if one value is from Kubernetes, and the other is too or is text.
 * @param {Uint8Array[]} values
 * @returns {{ sides: string[][], form: Form } | null}
 */
function comparableObjects(values) {
  const forms = values.map(kubernetesForm);
  if (!forms.some(Boolean) || values.some((bytes, at) => !forms[at] && detectFormat(bytes) === "hex")) return null;
  const [a, b] = values.map((bytes, at) => pack(forms[at] ?? indentJson(bytes, INDENTED_BYTES_MAX) ?? bytes));
  const form = values.some(encryptionOf) ? "encrypted" : "fields";
  if (a !== b) return { sides: [splitLines(a), splitLines(b)], form };
  // The values differ although their forms don't. Hex shows how, except for ciphertext.
  return form === "encrypted" ? { sides: [[a], [b.replace("\n", ", different ciphertext\n")]], form } : null;
}

/**
 * The lines to compare: indented if both values are JSON, and rows of bytes if one is binary.
 * @param {Uint8Array} before
 * @param {Uint8Array} after
 * @returns {{ sides: string[][], form: Form }}
 */
function comparable(before, after) {
  const values = [before, after];
  const formats = values.filter((bytes) => bytes.length > 0).map((bytes) => detectFormat(bytes));
  if (values.some((bytes) => bytes.includes(0))) {
    const row = new RegExp(`[^]{1,${HEX_WIDTH}}`, "g");
    return { sides: values.map((bytes) => pack(bytes).match(row) ?? []), form: "hex" };
  }
  const [left, right] = values.map((bytes) => splitLines(pack(bytes)));
  // Indent only single-line JSON. Multi-line JSON is compared as stored, so that white space changes show.
  if (formats.every((format) => format === "json") && left.length <= 1 && right.length <= 1) {
    const [a, b] = values.map((bytes) => bytes.length > 0 ? indentJson(bytes, INDENTED_BYTES_MAX) : bytes);
    if (a && b && !equal(a, b)) return { sides: [splitLines(pack(a)), splitLines(pack(b))], form: "json" };
  }
  return { sides: [left, right], form: "text" };
}

/**
 * @param {string} line
 * @param {string} other
 * @param {boolean} isHex
 * @returns {[number, number]} The bytes of `line` that differ from `other`, widened to whole words.
 */
function changedSpan(line, other, isHex) {
  let [start, end] = [0, line.length];
  while (start < end && line[start] === other[start]) start++;
  for (let at = other.length; end > start && at > start && line[end - 1] === other[at - 1]; at--) end--;
  if (isHex) return [start, end];
  start = boundary(line, start);
  for (let step = 0; step < 3 && (line.charCodeAt(end) & 0xc0) === 0x80; step++) end++;
  if (start === end) return [start, end];
  for (let step = 0; step < WORD_BYTES_MAX && /\w/.test(line.charAt(start - 1)); step++) start--;
  for (let step = 0; step < WORD_BYTES_MAX && /\w/.test(line.charAt(end)); step++) end++;
  return [start, end];
}

/**
 * The nearest position at or before `at` that does not split a character.
 * @param {string} line
 * @param {number} at
 */
function boundary(line, at) {
  for (let step = 0; step < 3 && at > 0 && (line.charCodeAt(at) & 0xc0) === 0x80; step++) at--;
  return at;
}

/**
 * @param {string} line
 * @param {string | undefined} other The line that it replaces, or is replaced by.
 * @param {Form} form
 */
function lineContent(line, other, form) {
  /** @param {string} piece */
  const text = (piece) => {
    const bytes = unpack(piece);
    if (form === "hex") return Array.from(bytes, (byte) => `${byte.toString(16).padStart(2, "0")} `).join("");
    return visible(toText(bytes) ?? piece.replace(/[\x80-\xff]/g, (byte) => `\\x${byte.charCodeAt(0).toString(16)}`));
  };
  const endOf = (/** @type {string} */ text) => form === "hex" ? "" : /\r?\n$/.exec(text.slice(-2))?.[0] ?? "";
  const body = line.slice(0, line.length - endOf(line).length);
  const [start, end] = other === undefined
    ? [0, 0]
    : changedSpan(body, other.slice(0, other.length - endOf(other).length), form === "hex");
  const from = body.length > LINE_BYTES_MAX ? boundary(body, Math.max(start - LINE_BYTES_MAX / 10, 0)) : 0;
  const to = boundary(body, Math.min(from + LINE_BYTES_MAX, body.length));
  const endNames = { "": "no line end", "\n": "LF", "\r\n": "CRLF" };
  return [
    from > 0 && h("span.escape", `${count(from)} bytes …`),
    text(body.slice(from, start)),
    end > start && h("mark", text(body.slice(start, Math.min(end, to)))),
    text(body.slice(end, to)),
    to < body.length && h("span.escape", `… ${count(body.length - to)} bytes`),
    other !== undefined && endOf(line) !== endOf(other) &&
    h("span.escape", endNames[/** @type {keyof typeof endNames} */ (endOf(line))]),
  ];
}

/**
 * @param {Uint8Array} before
 * @param {Uint8Array} after
 * @param {import("../../lib/dom.js").Child} title
 */
export function diffView(before, after, title) {
  const bar = h("div.pane-bar.row", h("strong.grow", title));
  if (equal(before, after)) return h("div.pane", bar, h("p.state.muted", "The values are identical."));
  const { sides: [left, right], form } = comparableObjects([before, after]) ?? comparable(before, after);
  const { edits, isCoarse } = diffLines(left, right);
  const rows = diffRows(edits, left.length);
  const code = h("div.code.diff", { tabindex: 0, role: "region", "aria-label": "Differences" });
  code.style.setProperty("--digits", String(String(Math.max(left.length, right.length)).length));

  /** @param {import("./diff.js").DiffRow} row */
  function rowElement(row) {
    if (row.kind === "skipped") return h("div.diff-skipped", plural(row.count, "unchanged line"));
    const [line, other] = row.kind === "added" ? [right[row.b], left[row.a]] : [left[row.a], right[row.b]];
    const tag = row.kind === "added" ? "ins" : row.kind === "removed" ? "del" : "span";
    const content = h(tag, lineContent(line, row.isPaired ? other : undefined, form));
    return h("div.code-line", { class: row.kind, "data-line": (row.kind === "removed" ? row.a : row.b) + 1 }, content);
  }

  const steps = pager(Math.ceil(rows.length / PART_ROWS), (part) => {
    fill(code, rows.slice(part * PART_ROWS, (part + 1) * PART_ROWS).map(rowElement));
    code.scrollTop = 0;
  });
  const remarks = [
    form === "json" && "Indented for comparison",
    form === "fields" && "Kubernetes fields",
    form === "encrypted" && "Encrypted by Kubernetes: the contents can't be compared",
    form === "hex" && `${HEX_WIDTH} bytes per line`,
    isCoarse && "Too many changes to align every line",
  ];
  bar.append(
    h("span.muted.small.pane-notes", remarks.filter(Boolean).join(" · ")),
    h("span.text-ok.small.num", `+${count(edits.reduce((sum, edit) => sum + edit.bEnd - edit.b, 0))}`),
    h("span.text-bad.small.num", `−${count(edits.reduce((sum, edit) => sum + edit.aEnd - edit.a, 0))}`),
  );
  return h("div.pane", bar, code, steps);
}
