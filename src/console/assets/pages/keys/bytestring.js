// Byte strings: strings with one character per byte. This page holds keys in that form.
//
// Unlike decoded text, they compare in the store's order. Unlike arrays, they can be the keys of a Map.

import { bytesOf, show, unshow } from "../../lib/bytes.js";
import { href } from "../../lib/router.js";

/** @param {Uint8Array} bytes */
export function pack(bytes) {
  let out = "";
  for (let at = 0; at < bytes.length; at += 8192) {
    out += Reflect.apply(String.fromCharCode, null, bytes.subarray(at, at + 8192));
  }
  return out;
}

/** @param {string} byteString */
export function unpack(byteString) {
  const bytes = new Uint8Array(byteString.length);
  for (let at = 0; at < bytes.length; at++) bytes[at] = byteString.charCodeAt(at);
  return bytes;
}

/**
 * Reads the field `key` or `key_base64` of a response.
 * @param {{ key?: string }} object
 */
export function keyOf(object) {
  if (typeof object.key === "string" && !/[^ -~]/.test(object.key)) return object.key;
  return pack(bytesOf(object, "key") ?? new Uint8Array());
}

/**
 * Escapes a key for display and for links. A space at either end is escaped too, because it would be invisible.
 * @param {string} key
 */
export function showKey(key) {
  return show(unpack(key)).replace(/^ | $/g, "\\x20");
}

/**
 * The inverse of {@link showKey}.
 * @param {string} text
 */
export function parseKey(text) {
  return pack(unshow(text));
}

/**
 * @param {string} key
 * @param {Record<string, string | number | null>} [params]
 */
export function keyLink(key, params = {}) {
  return href(["keys"], { key: showKey(key), ...params });
}

/** @param {string} prefix */
export function folderLink(prefix) {
  return href(["keys"], { prefix: showKey(prefix) || null });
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
