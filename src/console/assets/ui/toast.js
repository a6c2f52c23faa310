// Short messages in a corner, and the report of a write's outcome.

import { h } from "../lib/dom.js";
import { sentence } from "../lib/format.js";
import { button } from "./controls.js";
import { toneIcon } from "./icons.js";

/** @typedef {import("../lib/api.js").WriteResult} WriteResult */

const SHOWN_MS = 5000;
const SHOWN_MAX = 4;

/**
 * Shows a message. Warnings and errors stay until they are dismissed.
 * @param {string} text
 * @param {object} [options]
 * @param {import("../lib/types.js").Tone} [options.tone]
 * @param {import("../lib/dom.js").Child} [options.detail]
 * @param {{ label: string, onclick: () => unknown } | null} [options.action]
 */
export function toast(text, { tone = "ok", detail, action } = {}) {
  const onclick = async () => {
    await action?.onclick();
    element.remove();
  };
  /** @type {HTMLElement} */
  const element = h(
    "div.toast",
    { "data-tone": tone },
    toneIcon(tone),
    h(
      "div.grow",
      h("strong", text),
      detail && h("p.muted", detail),
      action && button(action.label, { small: true, onclick }),
    ),
    button("Dismiss", { icon: "close", iconOnly: true, small: true, kind: "ghost", onclick: () => element.remove() }),
  );
  const region = document.getElementById("toasts");
  region?.append(element);
  if (region && region.children.length > SHOWN_MAX) {
    (region.querySelector('[data-tone="ok"]') ?? region.firstElementChild)?.remove();
  }
  if (tone !== "warn" && tone !== "bad") setTimeout(() => element.remove(), SHOWN_MS);
}

/**
 * Reports the outcome of a write, and returns whether it is known to be applied.
 * @param {WriteResult} result
 * @param {string} done The message for a committed write.
 * @param {(result: WriteResult) => void} [onRetried] Called when the user has retried an unknown outcome.
 * @returns {boolean}
 */
export function reportWrite(result, done, onRetried) {
  const { outcome, retry } = result;
  const detail = sentence(result.error?.message ?? "");
  if (outcome === "committed") toast(done);
  else if (outcome === "not_offsite") toast(`${done}, but not archived off-site yet`, { tone: "warn", detail });
  else if (outcome === "rejected") toast("Rejected: nothing was changed", { tone: "bad", detail });
  else {
    const action = retry && {
      label: "Retry safely",
      async onclick() {
        const retried = await retry();
        reportWrite(retried, done, onRetried);
        onRetried?.(retried);
      },
    };
    const advice = retry ? "A safe retry applies it at most once." : "Check the current state before you repeat it.";
    const text = `The change may have been applied, or may still be. ${advice}`;
    toast("Outcome unknown", { tone: "warn", detail: text, action });
  }
  return outcome === "committed" || outcome === "not_offsite";
}
