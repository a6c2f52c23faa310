// The time that a lease has left, counted down between two reads.

import { fill, h } from "../../lib/dom.js";
import { duration } from "../../lib/format.js";
import { meter } from "../../ui/controls.js";

/** @param {HTMLElement} element */
function draw(element) {
  const left = Math.max(Number(element.dataset.endsAt) - Date.now(), 0);
  const fraction = left / Number(element.dataset.ttlMs);
  // The lease may have been kept alive since it was read, so it is never shown as expired.
  const text = left < 1000 ? "under 1 s" : duration(left);
  fill(element, meter(fraction, fraction < 0.25 ? "warn" : "ok"), h("span.num", text));
}

/**
 * @param {number | null} remainingSeconds Null if the leader did not report it.
 * @param {number} ttlSeconds
 * @param {number} readAt
 */
export function countdown(remainingSeconds, ttlSeconds, readAt) {
  if (remainingSeconds === null) return h("span.muted", { title: "The leader did not respond" }, "Unknown");
  const element = h("span.countdown", {
    "data-ends-at": readAt + remainingSeconds * 1000,
    "data-ttl-ms": ttlSeconds * 1000,
  });
  draw(element);
  return element;
}

setInterval(() => {
  if (document.hidden) return;
  for (const element of document.querySelectorAll("span.countdown")) draw(/** @type {HTMLElement} */ (element));
}, 1000);
