// Renders a protobuf message as an indented tree of fields. Fields that the schema lacks are shown by number.
//
// Bytes that are malformed, or beyond the limits, are shown as hex. A diff of two trees therefore misses none of them.

import { toText } from "../../lib/bytes.js";

/** @typedef {{ number: number, value: bigint | Uint8Array, isFixed: boolean }} Field */
/** @typedef {Record<string, Record<number, string>>} Schema Message types. A field is "name" or "name type". */

const DEPTH_MAX = 32;
/** The most fields, and lines of multi-line strings, in one value. */
const ITEMS_MAX = 100_000;
const HEX_LINE_BYTES = 32;
const HEX = Array.from({ length: 256 }, (_, byte) => byte.toString(16).padStart(2, "0"));
const [VARINT, FIXED_64, DELIMITED, FIXED_32] = [0, 1, 2, 5];
// deno-lint-ignore no-control-regex
const CONTROL = /[\x00-\x08\x0b\x0c\x0e-\x1f]/;

/**
 * The fields of one message, without descending. Null if the bytes are not a message, or the budget runs out.
 * @param {Uint8Array} bytes
 */
export function readFields(bytes, budget = { items: ITEMS_MAX }) {
  let at = 0;
  const varint = () => {
    if (bytes[at] < 0x80) return BigInt(bytes[at++]);
    for (let [value, shift] = [0n, 0n]; at < bytes.length && shift < 70n; shift += 7n) {
      value |= BigInt(bytes[at] & 0x7f) << shift;
      if (bytes[at++] < 0x80) return value >> 64n ? null : value;
    }
    return null;
  };
  /** @type {Field[]} */
  const fields = [];
  while (at < bytes.length) {
    const tag = Number(varint());
    if (tag < 8 || tag >= 2 ** 32 || --budget.items < 0) return null;
    const [number, wire] = [tag >>> 3, tag & 7];
    const isFixed = wire === FIXED_64 || wire === FIXED_32;
    const head = isFixed ? (wire === FIXED_64 ? 8n : 4n) : wire === VARINT || wire === DELIMITED ? varint() : null;
    if (head === null || (wire !== VARINT && head > bytes.length - at)) return null;
    const value = wire === VARINT ? BigInt.asIntN(64, head) : bytes.subarray(at, at += Number(head));
    fields.push({ number, value, isFixed });
  }
  return fields;
}

/**
 * The bytes of a field; empty if it is absent.
 * @param {Field[] | null} fields
 * @param {number} number
 */
export function bytesAt(fields, number) {
  const value = fields?.findLast((field) => field.number === number)?.value;
  return value instanceof Uint8Array ? value : new Uint8Array();
}

/**
 * Whether a message has exactly the fields 1 and 2.
 * @param {Field[]} fields
 */
function isPair(fields) {
  return fields.length === 2 && fields[0].number === 1 && fields[1].number === 2;
}

/**
 * The time in a message of seconds and nanoseconds; null unless it is one between 2000 and 2100.
 * @param {Field[]} fields
 */
function timeOf(fields) {
  if (!isPair(fields)) return null;
  const [seconds, nanos] = fields.map(({ value }) => typeof value === "bigint" ? Number(value) : -1);
  if (seconds < 946_684_800 || seconds > 4_102_444_800 || nanos < 0 || nanos >= 1e9) return null;
  const fraction = `.${String(nanos).padStart(9, "0")}`.replace(/\.?0*$/, "");
  return `${new Date(seconds * 1000).toISOString().slice(0, 19)}${fraction}Z`;
}

/**
 * Quotes a string that could be taken for something else.
 * @param {string} text
 */
function quoted(text) {
  if (/^[a-z/][\w./:@=-]*$/i.test(text) && !/^(true|false|null)$|:$/i.test(text)) return text;
  return text.includes('"') && !/['\p{Cc}]/u.test(text) ? `'${text}'` : JSON.stringify(text);
}

export class FieldTree {
  /** @type {string[]} */
  lines = [];
  /** Whether a message is shown as bytes, because it is malformed or beyond the limits. */
  isPartial = false;
  #budget = { items: ITEMS_MAX };

  /** @param {Schema} schema */
  constructor(schema) {
    this.schema = schema;
  }

  /**
   * @param {Field[]} fields
   * @param {string} messageType
   */
  addFields(fields, messageType, depth = 0) {
    let openMap = 0;
    for (const { number, value, isFixed } of fields) {
      const [name, type = ""] = (this.schema[messageType]?.[number] ?? String(number)).split(" ");
      const isMap = type.startsWith("map:") && value instanceof Uint8Array;
      const entry = isMap ? readFields(value, this.#budget) : null;
      const key = entry && isPair(entry) && toText(bytesAt(entry, 1));
      if (key) {
        if (openMap !== number) this.#line(depth, `${name}:`);
        this.add(quoted(key), entry[1].value, type.slice("map:".length), depth + 1);
      } else if (type !== "string" || typeof value === "bigint" || value.length > 0) {
        this.add(name, value, isFixed ? "bytes" : type, depth);
      }
      openMap = key ? number : 0;
    }
  }

  /**
   * @param {string} name
   * @param {bigint | Uint8Array} value
   * @param {string} type Empty to guess it.
   * @returns {void}
   */
  add(name, value, type, depth = 0) {
    if (typeof value === "bigint") return this.#line(depth, `${name}: ${type === "bool" ? value !== 0n : value}`);
    const text = type === "bytes" ? null : toText(value);
    const isText = text !== null && !CONTROL.test(text);
    const isDeclared = Object.hasOwn(this.schema, type);
    // Many words are also valid messages. A real message without control bytes begins with field 1, whose tag is LF.
    const mayBeMessage = isDeclared || (!/^(strings?|bytes)$/.test(type) && (!isText || text.startsWith("\n")));
    const fields = mayBeMessage && depth < DEPTH_MAX && readFields(value, this.#budget);
    if (fields) return this.#message(name, fields, type, depth);
    this.isPartial ||= mayBeMessage && (isDeclared || depth >= DEPTH_MAX || this.#budget.items < 0);
    if (isText) this.#text(name, text, depth);
    else this.#hex(name, value, depth);
  }

  /** @type {(depth: number, text: string) => void} */
  #line(depth, text) {
    this.lines.push(`${"  ".repeat(depth)}${text}\n`);
  }

  /** @type {(name: string, fields: Field[], type: string, depth: number) => void} */
  #message(name, fields, type, depth) {
    const time = timeOf(fields);
    if (type === "Time" && time) return this.#line(depth, `${name}: ${time}`);
    if (type === "Wrapper" && fields.length === 1) return this.add(name, fields[0].value, "string", depth);
    this.#line(depth, `${name}:${fields.length === 0 ? " {}" : time ? ` # ${time}` : ""}`);
    this.addFields(fields, type, depth + 1);
  }

  /** @type {(name: string, text: string, depth: number) => void} */
  #text(name, text, depth) {
    const lines = text.split("\n", ITEMS_MAX + 1);
    if (lines.length === 1 || lines.length > this.#budget.items) return this.#line(depth, `${name}: ${quoted(text)}`);
    this.#budget.items -= lines.length;
    const hasLineEnd = lines.at(-1) === "";
    this.#line(depth, `${name}: ${hasLineEnd ? "|" : "|-"}`);
    for (const line of hasLineEnd ? lines.slice(0, -1) : lines) this.#line(depth + 1, line);
  }

  /** @type {(name: string, bytes: Uint8Array, depth: number) => void} */
  #hex(name, bytes, depth) {
    this.#line(depth, `${name}: | # hex`);
    for (let at = 0; at < bytes.length; at += HEX_LINE_BYTES) {
      const digits = [];
      for (const byte of bytes.subarray(at, at + HEX_LINE_BYTES)) digits.push(HEX[byte]);
      this.#line(depth + 1, digits.join(""));
    }
  }
}
