// Decides which syntax a draft should have, and warns before a draft that does not parse is saved.
//
// The browser parses JSON. The node parses YAML, so that the console needs no parser of its own.

import { request } from "../../lib/api.js";
import { equal, toText } from "../../lib/bytes.js";
import { h } from "../../lib/dom.js";
import { messageOf } from "../../lib/errors.js";
import { sentence, size } from "../../lib/format.js";
import { confirm } from "../../ui/dialog.js";
import { detectFormat, jsonError } from "./formats.js";
import { visible } from "./value-view.js";

/** @typedef {"json" | "yaml"} Syntax */
/** @typedef {{ message: string, cause?: string, excerpt?: string }} ParseError */

/** The limit of `POST /v1/syntax/yaml`. */
const YAML_BYTES_MAX = 512 * 1024;
const SAMPLE_BYTES = 64 * 1024;
const SAMPLE_LINES = 20;
const EXCERPT_CHARS_MAX = 200;

/**
 * @param {string} key
 * @returns {Syntax | null}
 */
export function syntaxOfName(key) {
  return /\.json$/i.test(key) ? "json" : /\.ya?ml$/i.test(key) ? "yaml" : null;
}

/**
 * Guesses from the first significant line, so it also recognizes text that does not parse.
 * @param {Uint8Array} bytes
 * @returns {Syntax | null}
 */
export function guessSyntax(bytes) {
  const text = new TextDecoder().decode(bytes.subarray(0, SAMPLE_BYTES));
  // Not every bracket: `[section]` begins an INI file, and `{{` a template.
  if (/^\s*(\{\s*["}]|\[\s*["{\]])/.test(text)) return "json";
  const first = text.split("\n").find((line) => !/^\s*(#|$)/.test(line)) ?? "";
  return /^(%YAML|---|-|["']?[\p{L}\w./$@-]+["']?:)(\s|$)/u.test(first.trimStart()) ? "yaml" : null;
}

/**
 * Whether the first lines form a YAML mapping with any keys, such as `log level` or `aws:region`.
 * @param {Uint8Array} bytes
 */
function isMapping(bytes) {
  const text = new TextDecoder().decode(bytes.subarray(0, SAMPLE_BYTES));
  const lines = text.split("\n").filter((line) => !/^\s*(#|$)/.test(line)).slice(0, SAMPLE_LINES);
  const isEntry = (/** @type {string} */ line) => /^[^\s[{<=][^=]*:(\s|$)/.test(line);
  // One such line is as likely to be a sentence.
  return lines.length > 1 && isEntry(lines[0]) && lines.every((line) => /^[\s-]/.test(line) || isEntry(line));
}

/**
 * @param {Uint8Array} bytes
 * @param {boolean} isStored A stored value allows a wider guess, because it can be parsed to confirm the guess.
 * @returns {Syntax | null}
 */
export function syntaxOfValue(bytes, isStored = true) {
  const format = detectFormat(bytes);
  if (format !== "text") return format === "hex" ? null : format;
  return guessSyntax(bytes) ?? (isStored && isMapping(bytes) ? "yaml" : null);
}

/**
 * @param {Syntax} syntax
 * @param {Uint8Array} bytes
 * @param {AbortSignal} signal
 * @returns {Promise<ParseError | null>}
 * @throws if the text could not be checked
 */
async function parseError(syntax, bytes, signal) {
  const text = toText(bytes);
  if (text === null) return { message: "The value is not UTF-8" };
  if (syntax === "json") {
    const message = jsonError(text);
    return message === null ? null : { message };
  }
  if (bytes.length > YAML_BYTES_MAX) throw new Error(`Only values of up to ${size(YAML_BYTES_MAX)} are checked`);
  const { error } = (await request("POST", "/v1/syntax/yaml", { body: bytes, signal, timeoutMs: 5000 })).data;
  if (!error) return null;
  const excerpt = text.split(/\r\n?|\n/, error.line)[error.line - 1]?.slice(0, EXCERPT_CHARS_MAX);
  return { message: `Line ${error.line}, column ${error.column}: ${error.message}`, cause: error.message, excerpt };
}

/**
 * Resolves to whether the draft should be saved.
 * @param {string} key
 * @param {Uint8Array} stored
 * @param {Uint8Array} draft
 * @param {AbortSignal} signal
 */
export async function confirmSyntax(key, stored, draft, signal) {
  const named = syntaxOfName(key);
  const syntax = named ?? (stored.length > 0 ? syntaxOfValue(stored) : syntaxOfValue(draft, false));
  if (!syntax || equal(stored, draft)) return true;
  const name = syntax.toUpperCase();
  /** @type {(title: string, body: import("../../lib/dom.js").Child) => Promise<boolean> | false} */
  const ask = (title, body) => !signal.aborted && confirm({ title, body, confirmLabel: "Save anyway" });
  try {
    const error = await parseError(syntax, draft, signal);
    if (!error) return true;
    const storedError = stored.length > 0 && await parseError(syntax, stored, signal);
    // A stored value that only resembles the syntax, such as a template, is not meant to parse.
    if (!named && storedError && storedError.cause === error.cause) return true;
    return ask(`Save invalid ${name}?`, [
      h("p", storedError === null && `The value was valid ${name} before. `, sentence(error.message)),
      error.excerpt?.trim() && h("pre.syntax-excerpt", visible(error.excerpt)),
    ]);
  } catch (error) {
    return ask(`Save unchecked ${name}?`, `The syntax could not be checked. ${sentence(messageOf(error))}`);
  }
}
