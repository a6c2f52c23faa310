// What a view shows besides its data: loading, empty, failed and stale.

import { h, update } from "../lib/dom.js";
import { ApiError, messageOf } from "../lib/errors.js";
import { sentence, zonedClockTime } from "../lib/format.js";
import { poll } from "../lib/poll.js";
import { badge, button, dot } from "./controls.js";
import { icon, toneIcon } from "./icons.js";

/** @typedef {import("../lib/dom.js").Child} Child */

/** How much longer than its interval a poll may take before its data counts as stale. */
const STALE_AFTER_MS = 6000;

export function loading(text = "Loading…") {
  return h("div.state.loading", { role: "status" }, h("span.spinner"), h("span.muted", text));
}

/**
 * @param {Child} title
 * @param {Child} [text]
 * @param {{ icon?: string, action?: Child }} [options]
 */
export function empty(title, text, options = {}) {
  return h(
    "div.state",
    h("span.state-icon", icon(options.icon ?? "info")),
    h("strong", title),
    text && h("p.muted", text),
    options.action,
  );
}

/**
 * @param {import("../lib/types.js").Tone} tone
 * @param {Child} title
 * @param {...Child} children
 */
export function notice(tone, title, ...children) {
  return h(
    "div.notice",
    { "data-tone": tone, role: tone === "bad" ? "alert" : null },
    toneIcon(tone),
    h("div.grow", title && h("strong", title), children.length > 0 && h("div", children)),
  );
}

/** @param {unknown} error */
const titleOf = (error) => error instanceof ApiError ? sentence(error.title).slice(0, -1) : "";

/** @param {unknown} error */
export function errorNotice(error) {
  const id = error instanceof ApiError && error.status >= 500 && error.requestId;
  return notice("bad", titleOf(error), sentence(messageOf(error)), id && h("p.muted.small", `Request ${id}`));
}

/**
 * @param {unknown} error
 * @param {() => unknown} [retry]
 */
export function errorState(error, retry) {
  const text = sentence(messageOf(error));
  if (error instanceof ApiError && error.status === 403) return empty("No permission", text, { icon: "lock" });
  const action = retry && button("Try again", { icon: "refresh", onclick: retry, key: "try-again" });
  return empty(titleOf(error) || "This view failed to load", text, { icon: "alert", action });
}

/**
 * Whether the poller has data that is no longer current.
 * @param {import("../lib/poll.js").Poller<unknown>} poller
 */
export function isStale({ state, intervalMs }) {
  return state.at !== null && (Boolean(state.error) || Date.now() - state.at > intervalMs + STALE_AFTER_MS);
}

/**
 * A chip that says whether polled data is current.
 * @param {import("../lib/poll.js").Poller<unknown>} poller
 * @param {AbortSignal} signal
 */
export function freshness(poller, signal) {
  const element = h("span.freshness");
  const draw = () => {
    const { at } = poller.state;
    if (at === null) return;
    update(element, isStale(poller) ? badge(`Stale since ${zonedClockTime(at)}`, "warn") : [dot("ok"), "Live"]);
  };
  const timer = setInterval(() => signal.aborted ? clearInterval(timer) : draw(), 1000);
  poller.subscribe(draw, signal);
  draw();
  return element;
}

/**
 * A view of polled data. After a failed read it keeps the last data, marked as stale.
 * @template T
 * @param {(signal: AbortSignal) => Promise<T>} load
 * @param {(data: T) => Child} view
 * @param {{ signal: AbortSignal, intervalMs?: number }} options
 */
export function live(load, view, options) {
  const element = h("div.stack", loading());
  const poller = poll(load, options);
  poller.subscribe(() => {
    const { data, error, at } = poller.state;
    const isDenied = error instanceof ApiError && error.status === 403;
    if (at === null || isDenied) return update(element, errorState(error, poller.refresh));
    const stale = Boolean(error) && notice("warn", `Stale since ${zonedClockTime(at)}`, sentence(messageOf(error)));
    update(element, stale, view(/** @type {T} */ (data)));
  });
  return { element, poller, refresh: poller.refresh };
}
