// The HTTP API client. Every request has a deadline. Every write ends with one of the outcomes in `WriteResult`.

import { percentEncode, toBase64 } from "./bytes.js";
import { authorization } from "./credentials.js";
import { ApiError, isAbort, messageOf, noResponse } from "./errors.js";
import { sleep } from "./poll.js";

export { ApiError, isAbort };

/** @typedef {ReturnType<typeof JSON.parse>} Json */
/** @typedef {Record<string, string | number | boolean | Uint8Array | null | undefined>} Query */
/**
 * @typedef {object} Options
 * @property {Query} [query]
 * @property {unknown} [json]
 * @property {Uint8Array | string} [body]
 * @property {Record<string, string>} [headers]
 * @property {AbortSignal} [signal]
 * @property {number} [timeoutMs] The node's deadline, at most a minute.
 * @property {boolean} [setup] Ask for the setup secret if this read needs it.
 * @property {string | null} [authorization] Replaces the tab's credentials. A 401 is then left to the caller.
 */
/** @typedef {{ status: number, headers: Headers, bytes: Uint8Array, data: Json }} Reply */
/**
 * @typedef {object} WriteResult
 * @property {"committed" | "not_offsite" | "rejected" | "unknown"} outcome
 * @property {Json} data
 * @property {number} status
 * @property {Headers} headers
 * @property {ApiError | null} error
 * @property {(() => Promise<WriteResult>) | null} retry Repeats the write with the same idempotency key.
 */

const TIMEOUT_MS = 10_000;
/** The browser waits longer than the node, whose own error says more than a timeout. */
const GRACE_MS = 2000;
const RETRIES = 2;
/** The cluster stores a response for ten minutes. A later retry could apply the write twice. */
const RETRY_WINDOW_MS = 9 * 60_000;
const LINE_CHARS_MAX = 80 << 20;

/** @type {(mayAskForSetupSecret: boolean) => Promise<boolean>} */
let onUnauthenticated = () => Promise.resolve(false);

/**
 * Sets the handler of 401 responses. It returns whether the request should be repeated.
 * @param {typeof onUnauthenticated} handler
 */
export function handleUnauthenticated(handler) {
  onUnauthenticated = handler;
}

/**
 * Parses JSON. Integers that a number would round become decimal strings.
 * @param {string} text
 * @returns {Json}
 */
export function parseJson(text) {
  if (!/[:,[]\s*-?\d{16}/.test(text)) return JSON.parse(text);
  let quoted = "";
  let copied = 0;
  let inString = false;
  // Scan token by token: a regular expression that matches a whole JSON string overflows the stack on large values.
  for (const { 0: token, index } of text.matchAll(/\\.|"|-?\d[\d.eE+-]*/g)) {
    if (token === '"') inString = !inString;
    else if (!inString && /^-?\d+$/.test(token) && !Number.isSafeInteger(Number(token))) {
      quoted += `${text.slice(copied, index)}"${token}"`;
      copied = index + token.length;
    }
  }
  return JSON.parse(quoted + text.slice(copied));
}

/**
 * @param {string} path
 * @param {Query} query
 */
function urlOf(path, query) {
  const pairs = Object.entries(query).filter(([, value]) => value !== null && value !== undefined)
    .map(([name, value]) => `${name}=${percentEncode(value instanceof Uint8Array ? value : String(value))}`);
  return pairs.length ? `${path}${path.includes("?") ? "&" : "?"}${pairs.join("&")}` : path;
}

/** @param {Response} response */
async function errorOf(response) {
  const text = await response.text();
  if (response.headers.get("content-type")?.includes("problem+json") && text) {
    return new ApiError(response.status, parseJson(text));
  }
  const detail = `The response has status ${response.status} and no problem document. A proxy may have sent it.`;
  return new ApiError(response.status, { code: "unexpected_response", detail });
}

/**
 * Sends one request. Throws unless the status is 2xx or 304.
 * @param {string} method
 * @param {string} path
 * @param {Options} options
 * @param {AbortSignal} deadline
 */
async function send(method, path, options, deadline) {
  const credentials = options.authorization === undefined ? authorization() : options.authorization;
  const response = await fetch(urlOf(path, options.query ?? {}), {
    method,
    headers: {
      // With this header the node omits the Basic challenge, which would open the browser's password prompt.
      "X-Requested-With": "quorate-console",
      "Quorate-Timeout": `${options.timeoutMs ?? TIMEOUT_MS}ms`,
      ...credentials ? { Authorization: credentials } : {},
      ...options.json === undefined ? {} : { "Content-Type": "application/json" },
      ...options.headers,
    },
    body: options.json === undefined ? /** @type {BodyInit} */ (options.body) : JSON.stringify(options.json),
    cache: "no-store",
    redirect: "error",
    signal: options.signal ? AbortSignal.any([options.signal, deadline]) : deadline,
  });
  if (!response.ok && response.status !== 304) throw await errorOf(response);
  return response;
}

/**
 * @param {unknown} error
 * @param {Options} options
 * @param {AbortSignal} deadline
 */
function classify(error, options, deadline) {
  if (options.signal?.aborted) return new DOMException("The request was cancelled.", "AbortError");
  return error instanceof ApiError ? error : noResponse(deadline.aborted ? "timeout" : "network");
}

/**
 * Runs `attempt`, and once more if it got 401 and there are new credentials.
 * @template T
 * @param {string} method
 * @param {Options} options
 * @param {() => Promise<T>} attempt
 */
async function authenticated(method, options, attempt) {
  const sent = authorization();
  try {
    return await attempt();
  } catch (error) {
    if (!(error instanceof ApiError) || error.status !== 401 || options.authorization !== undefined) throw error;
    const renewed = authorization() !== null && authorization() !== sent;
    if (!renewed && !await onUnauthenticated(options.setup ?? method !== "GET")) throw error;
    return await attempt();
  }
}

/**
 * @param {string} method
 * @param {string} path
 * @param {Options} [options]
 * @returns {Promise<Reply>}
 */
export function request(method, path, options = {}) {
  return authenticated(method, options, async () => {
    const deadline = AbortSignal.timeout((options.timeoutMs ?? TIMEOUT_MS) + GRACE_MS);
    try {
      const response = await send(method, path, options, deadline);
      const { status, headers } = response;
      const bytes = new Uint8Array(await response.arrayBuffer());
      const isJson = bytes.length > 0 && headers.get("content-type")?.startsWith("application/json");
      return { status, headers, bytes, data: isJson ? parseJson(new TextDecoder().decode(bytes)) : null };
    } catch (error) {
      throw classify(error, options, deadline);
    }
  });
}

/**
 * Reads a JSON resource.
 * @param {string} path
 * @param {Options} [options]
 * @returns {Promise<Json>}
 */
export async function get(path, options = {}) {
  return (await request("GET", path, { ...options, headers: { Accept: "application/json", ...options.headers } })).data;
}

/**
 * @param {string} method
 * @param {string} path
 * @param {Options} options
 * @returns {Promise<WriteResult>}
 */
async function writeOnce(method, path, options) {
  try {
    const { status, headers, data } = await request(method, path, options);
    return { outcome: "committed", status, headers, data, error: null, retry: null };
  } catch (thrown) {
    const error = thrown instanceof ApiError ? thrown : new ApiError(0, { code: "network", detail: messageOf(thrown) });
    const outcomes = /** @type {const} */ ({ not_applied: "rejected", applied: "not_offsite", unknown: "unknown" });
    const outcome = outcomes[error.outcome] ?? "unknown";
    return { outcome, status: error.status, headers: new Headers(), data: null, error, retry: null };
  }
}

/**
 * Sends a write and never throws. With `idempotent`, an unknown outcome is retried under one idempotency key.
 * @param {string} method
 * @param {string} path
 * @param {Options & { idempotent?: boolean }} [options]
 * @returns {Promise<WriteResult>}
 */
export async function write(method, path, options = {}) {
  if (!options.idempotent) return await writeOnce(method, path, options);
  // crypto.randomUUID needs a secure context, and the console may be served over plain HTTP.
  const key = `console-${toBase64(crypto.getRandomValues(new Uint8Array(18))).replace(/\W/g, "-")}`;
  const keyed = { ...options, headers: { ...options.headers, "Idempotency-Key": key } };
  const startedAt = Date.now();
  const first = await writeOnce(method, path, keyed);
  if (first.outcome !== "unknown") return first;

  /** @returns {Promise<WriteResult>} */
  const retry = async () => {
    if (Date.now() - startedAt > RETRY_WINDOW_MS) return first;
    // Reuse the credentials: idempotency keys are per user, so a retry as another user could apply the write twice.
    const result = await writeOnce(method, path, { ...keyed, authorization: credentials });
    // A retry that is rejected before it reaches the Raft log says nothing about the first attempt. Of the rejections,
    // only 404 and 412 are known to come from applying the write.
    const isFinal = result.outcome === "rejected" ? [404, 412].includes(result.status) : result.outcome !== "unknown";
    return isFinal ? result : { ...first, retry };
  };
  const credentials = options.authorization ?? authorization();
  let result = first;
  for (let attempt = 1; attempt <= RETRIES && result.outcome === "unknown"; attempt++) {
    await sleep(500 * attempt);
    result = await retry();
  }
  return result;
}

/**
 * Streams a response of JSON lines. Fails if nothing arrives for `idleMs`.
 * @param {string} path
 * @param {Options & { idleMs?: number }} [options]
 * @returns {AsyncGenerator<Json, void>}
 */
export async function* lines(path, options = {}) {
  const idle = new AbortController();
  /** @type {<T>(work: Promise<T>) => Promise<T>} */
  const bounded = (work) => {
    const timer = setTimeout(() => idle.abort(), options.idleMs ?? 30_000);
    return work.finally(() => clearTimeout(timer));
  };
  const streamed = { ...options, headers: { Accept: "application/x-ndjson", ...options.headers } };
  try {
    const response = await authenticated("GET", options, () => bounded(send("GET", path, streamed, idle.signal)));
    const reader = response.body?.pipeThrough(new TextDecoderStream()).getReader();
    let partial = "";
    while (reader) {
      const { done, value } = await bounded(reader.read());
      if (done) break;
      const parts = value.split("\n");
      parts[0] = partial + parts[0];
      partial = parts.pop() ?? "";
      for (const line of parts) if (line.trim()) yield parseJson(line);
      if (partial.length > LINE_CHARS_MAX) {
        throw new ApiError(413, { code: "value_too_large", detail: "A message is too large for the console." });
      }
    }
    if (partial.trim()) yield parseJson(partial);
  } catch (error) {
    throw classify(error, options, idle.signal);
  } finally {
    idle.abort();
  }
}
