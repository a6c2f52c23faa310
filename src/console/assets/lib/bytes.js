// Keys and values are byte strings. Converts them to and from text, JSON fields and URLs without losing a byte.

/** @typedef {Uint8Array | string} Bytes */

const encoder = new TextEncoder();
const decoder = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

/** @param {number} byte */
const hex = (byte) => byte.toString(16).padStart(2, "0");

/**
 * @param {Bytes} value
 * @returns {Uint8Array}
 */
export function toBytes(value) {
  return typeof value === "string" ? encoder.encode(value) : value;
}

/**
 * Returns null if the bytes are not UTF-8.
 * @param {Uint8Array} bytes
 */
export function toText(bytes) {
  try {
    return decoder.decode(bytes);
  } catch {
    return null;
  }
}

/** @param {Uint8Array} bytes */
const escapeBytes = (bytes) => Array.from(bytes, (byte) => `\\x${hex(byte)}`).join("");

/** @param {string} text */
const escapeText = (text) =>
  text.replace(/[\\\p{Cc}\p{Cf}\p{Zl}\p{Zp}]/gu, (found) => found === "\\" ? "\\\\" : escapeBytes(toBytes(found)));

/**
 * Printable text. Invalid bytes and invisible characters become `\xNN`, so that one key cannot pose as another.
 * @param {Bytes} value
 */
export function show(value) {
  if (typeof value === "string") return escapeText(value);
  const whole = toText(value);
  if (whole !== null) return escapeText(whole);
  let text = "";
  for (let at = 0; at < value.length;) {
    const length = value[at] >= 0xf0 ? 4 : value[at] >= 0xe0 ? 3 : value[at] >= 0xc0 ? 2 : 1;
    const character = toText(value.subarray(at, at + length));
    text += character === null ? escapeBytes(value.subarray(at, at + 1)) : escapeText(character);
    at += character === null ? 1 : length;
  }
  return text;
}

/**
 * The inverse of {@link show}. A backslash that begins no escape stands for itself.
 * @param {string} text
 */
export function unshow(text) {
  const parts = text.split(/(\\\\|\\x[0-9a-fA-F]{2})/).map((part, index) => {
    if (index % 2 === 0) return part;
    return part === "\\\\" ? "\\" : Uint8Array.of(parseInt(part.slice(2), 16));
  });
  return concat(...parts);
}

/** @param {Uint8Array} bytes */
export function toBase64(bytes) {
  let binary = "";
  for (let at = 0; at < bytes.length; at += 8192) binary += String.fromCharCode(...bytes.subarray(at, at + 8192));
  return btoa(binary);
}

/**
 * @param {string} text
 * @returns {Uint8Array}
 */
export function fromBase64(text) {
  const binary = atob(text);
  const bytes = new Uint8Array(binary.length);
  for (let at = 0; at < bytes.length; at++) bytes[at] = binary.charCodeAt(at);
  return bytes;
}

/**
 * Reads the field `name`, or `name_base64`. Returns null if the object has neither.
 * @param {object} object
 * @param {string} name
 */
export function bytesOf(object, name) {
  const { [name]: plain, [`${name}_base64`]: base64 } = /** @type {Record<string, unknown>} */ (object);
  if (typeof plain === "string") return toBytes(plain);
  return typeof base64 === "string" ? fromBase64(base64) : null;
}

/**
 * The field `name`, or `name_base64`, for a request body.
 * @param {string} name
 * @param {Bytes} value
 * @returns {Record<string, string>}
 */
export function jsonField(name, value) {
  const text = toText(toBytes(value));
  return text === null ? { [`${name}_base64`]: toBase64(toBytes(value)) } : { [name]: text };
}

/**
 * Also encodes `/`, because browsers resolve `a/../b`.
 * @param {Bytes} value
 */
export function percentEncode(value) {
  return Array.from(toBytes(value), (byte) => {
    const character = String.fromCharCode(byte);
    return /[\w.~-]/.test(character) ? character : `%${hex(byte).toUpperCase()}`;
  }).join("");
}

/** @param {string} text */
export function percentDecode(text) {
  const parts = text.split(/%([0-9a-fA-F]{2})/);
  return concat(...parts.map((part, index) => index % 2 ? Uint8Array.of(parseInt(part, 16)) : part));
}

/** @param {Bytes} key */
export function keyPath(key) {
  const encoded = percentEncode(key);
  if (encoded === "." || encoded === "..") throw new Error(`The key "${encoded}" has no URL. Use a transaction.`);
  return `/v1/kv/${encoded}`;
}

/**
 * @param {...Bytes} parts
 * @returns {Uint8Array}
 */
export function concat(...parts) {
  const arrays = parts.map(toBytes);
  const joined = new Uint8Array(arrays.reduce((sum, part) => sum + part.length, 0));
  let at = 0;
  for (const part of arrays) {
    joined.set(part, at);
    at += part.length;
  }
  return joined;
}

/**
 * Compares byte by byte, as the store sorts keys.
 * @param {Bytes} left
 * @param {Bytes} right
 */
export function compare(left, right) {
  const [a, b] = [toBytes(left), toBytes(right)];
  for (let at = 0; at < a.length && at < b.length; at++) if (a[at] !== b[at]) return a[at] - b[at];
  return a.length - b.length;
}

/**
 * @param {Bytes} left
 * @param {Bytes} right
 */
export function equal(left, right) {
  return compare(left, right) === 0;
}

/**
 * @param {Bytes} value
 * @param {Bytes} prefix
 */
export function startsWith(value, prefix) {
  return equal(toBytes(value).subarray(0, toBytes(prefix).length), prefix);
}

/**
 * The first key after all keys with this prefix; null if there is none.
 * @param {Bytes} prefix
 * @returns {Uint8Array | null}
 */
export function prefixEnd(prefix) {
  const bytes = toBytes(prefix);
  const last = bytes.findLastIndex((byte) => byte !== 0xff);
  if (last < 0) return null;
  const end = bytes.slice(0, last + 1);
  end[last]++;
  return end;
}
