// Keys and values as bytes, and their forms in JSON, in URLs and on screen.
//
// A key is a byte string: a string with one character per byte. Byte strings compare in the store's order, which decoded
// text does not. A value is a Uint8Array.

const encoder = new TextEncoder();
const strictDecoder = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

/** One valid multi-byte UTF-8 sequence or more (group 1), or one byte that is not part of any. */
const NON_ASCII =
  /((?:[\xc2-\xdf][\x80-\xbf]|\xe0[\xa0-\xbf][\x80-\xbf]|[\xe1-\xec\xee\xef][\x80-\xbf]{2}|\xed[\x80-\x9f][\x80-\xbf]|\xf0[\x90-\xbf][\x80-\xbf]{2}|[\xf1-\xf3][\x80-\xbf]{3}|\xf4[\x80-\x8f][\x80-\xbf]{2}){1,1024})|[\x80-\xff]/g;

/** Characters that are invisible, look like a space, or reorder the text around them. */
const INVISIBLE = /(?! )[\p{Cc}\p{Cf}\p{Z}]/gu;

/** @param {Uint8Array} bytes */
export function toByteString(bytes) {
  let out = "";
  for (let at = 0; at < bytes.length; at += 8192) {
    out += Reflect.apply(String.fromCharCode, null, bytes.subarray(at, at + 8192));
  }
  return out;
}

/** @param {string} byteString */
export function toBytes(byteString) {
  const bytes = new Uint8Array(byteString.length);
  for (let at = 0; at < bytes.length; at++) bytes[at] = byteString.charCodeAt(at);
  return bytes;
}

/** @param {string} text */
export function utf8(text) {
  return encoder.encode(text);
}

/**
 * The text of UTF-8 bytes, with a byte order mark kept; `null` for other bytes.
 * @param {Uint8Array} bytes
 */
export function textOf(bytes) {
  try {
    return strictDecoder.decode(bytes);
  } catch {
    return null;
  }
}

/** @param {string} text */
export function keyOfText(text) {
  return /[^ -~]/.test(text) ? toByteString(utf8(text)) : text;
}

/**
 * Reads the field `name` or `name_base64` of a response as a byte string.
 * @param {any} object
 * @param {string} name
 */
export function keyField(object, name = "key") {
  const base64 = object[`${name}_base64`];
  return typeof base64 === "string" ? atob(base64) : keyOfText(object[name] ?? "");
}

/** @param {any} record */
export function valueField(record) {
  return typeof record.value_base64 === "string" ? toBytes(atob(record.value_base64)) : utf8(record.value ?? "");
}

/**
 * @param {Uint8Array} a
 * @param {Uint8Array} b
 */
export function sameBytes(a, b) {
  if (a.length !== b.length) return false;
  for (let at = 0; at < a.length; at++) if (a[at] !== b[at]) return false;
  return true;
}

/** @param {Uint8Array[]} parts */
export function concat(parts) {
  const bytes = new Uint8Array(parts.reduce((sum, part) => sum + part.length, 0));
  let at = 0;
  for (const part of parts) {
    bytes.set(part, at);
    at += part.length;
  }
  return bytes;
}

/** @param {number} byte */
export function hexByte(byte) {
  return byte.toString(16).padStart(2, "0");
}

/**
 * Encodes `/` too, so that a browser finds no `.` or `..` segment to resolve.
 * @param {string} key
 */
export function percentEncode(key) {
  return key.replace(/[^\w.~-]/g, (byte) => `%${hexByte(byte.charCodeAt(0)).toUpperCase()}`);
}

/** @param {string} byteString */
function escapeAll(byteString) {
  return byteString.replace(/[^]/g, (byte) => `\\x${hexByte(byte.charCodeAt(0))}`);
}

/**
 * Text for a byte string, with `\xNN` for invisible characters and for bytes that are not UTF-8. {@link unescapeBytes}
 * returns the same bytes, so two different keys never get the same text.
 * @param {string} byteString
 * @param {string} literal invisible characters that stay as they are
 */
export function escapeBytes(byteString, literal = "") {
  return byteString
    .replace(/\\(?=x[0-9a-fA-F]{2})/g, "\\x5c")
    .replace(NON_ASCII, (byte, valid) => valid ? strictDecoder.decode(toBytes(valid)) : escapeAll(byte))
    .replace(INVISIBLE, (character) => literal.includes(character) ? character : escapeAll(keyOfText(character)));
}

/** @param {string} text */
export function unescapeBytes(text) {
  return keyOfText(text).replace(/\\x([0-9a-fA-F]{2})/g, (_, digits) => String.fromCharCode(parseInt(digits, 16)));
}

/**
 * A key on screen. A space at either end is escaped too, because it can't be seen there.
 * @param {string} key
 */
export function showKey(key) {
  return escapeBytes(key).replace(/^ | $/g, "\\x20");
}

/**
 * The first key after all keys with this prefix; empty if there is none.
 * @param {string} prefix
 */
export function prefixEnd(prefix) {
  let length = prefix.length;
  while (length > 0 && prefix[length - 1] === "\xff") length--;
  return length === 0 ? "" : prefix.slice(0, length - 1) + String.fromCharCode(prefix.charCodeAt(length - 1) + 1);
}

/**
 * The prefixes of a key that end with `/`, shortest first.
 * @param {string} key
 */
export function foldersOf(key) {
  const folders = [];
  for (let at = key.indexOf("/"); at >= 0; at = key.indexOf("/", at + 1)) folders.push(key.slice(0, at + 1));
  return folders;
}
