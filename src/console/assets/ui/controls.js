// Buttons, badges and other small controls.

import { fill, h } from "../lib/dom.js";
import { ago, dateTime } from "../lib/format.js";
import { icon } from "./icons.js";

/** @typedef {import("../lib/dom.js").Child} Child */
/** @typedef {import("../lib/types.js").Tone} Tone */
/**
 * @typedef {object} ButtonOptions
 * @property {(event: MouseEvent) => unknown} [onclick] The button is busy until a returned promise settles.
 * @property {"primary" | "danger" | "ghost"} [kind]
 * @property {string} [icon]
 * @property {boolean} [small]
 * @property {boolean} [iconOnly]
 * @property {boolean} [disabled]
 * @property {string} [title]
 * @property {"button" | "submit"} [type]
 * @property {string} [key] Lets `update` restore the focus.
 */

/**
 * Runs `work` unless the button is busy, and marks it busy meanwhile. Disabling it would drop the focus.
 * @param {HTMLElement} element
 * @param {() => unknown} work
 */
export async function whileBusy(element, work) {
  if (element.hasAttribute("aria-busy")) return;
  const result = work();
  if (!(result instanceof Promise)) return;
  element.setAttribute("aria-busy", "true");
  try {
    await result;
  } finally {
    element.removeAttribute("aria-busy");
  }
}

/**
 * @param {string} label
 * @param {ButtonOptions} [options]
 * @returns {HTMLButtonElement}
 */
export function button(label, options = {}) {
  const { onclick, kind, small, iconOnly } = options;
  const attributes = {
    type: options.type ?? "button",
    class: [kind, small && "compact", iconOnly && "icon-only"].filter(Boolean).join(" "),
    disabled: options.disabled,
    title: options.title ?? (iconOnly ? label : null),
    "aria-label": iconOnly ? label : null,
    "data-key": options.key,
  };
  const element = h("button.button", attributes, options.icon && icon(options.icon), !iconOnly && label);
  if (onclick) element.addEventListener("click", (event) => whileBusy(element, () => onclick(event)));
  return element;
}

/**
 * @param {Child} text
 * @param {Tone} [tone]
 */
export function badge(text, tone = "neutral") {
  return h("span.badge", { "data-tone": tone }, text);
}

/** @param {Tone} tone */
export function dot(tone) {
  return h("span.dot", { "data-tone": tone, "aria-hidden": true });
}

/**
 * @param {string} text
 * @param {HTMLElement} near The fallback text area goes next to this, since all outside a modal dialog is inert.
 */
async function copy(text, near) {
  try {
    await navigator.clipboard.writeText(text);
    return true;
  } catch {
    // The clipboard API needs a secure context, and the console may be served over plain HTTP.
    const area = h("textarea.sr-only", { value: text, readonly: true });
    near.after(area);
    area.select();
    const copied = document.execCommand("copy");
    area.remove();
    near.focus();
    return copied;
  }
}

/**
 * @param {string | (() => string)} text
 * @param {string} [label]
 */
export function copyButton(text, label = "Copy") {
  const element = button(label, { icon: "copy", iconOnly: true, small: true, kind: "ghost" });
  element.addEventListener("click", async () => {
    const copied = await copy(typeof text === "string" ? text : text(), element);
    const result = copied ? "Copied" : "The browser refused to copy";
    fill(element, icon(copied ? "check" : "alert"), h("span.sr-only", { role: "status" }, result));
    setTimeout(() => fill(element, icon("copy")), 1500);
  });
  return element;
}

/** @param {string} text */
export function codeBlock(text) {
  return h("div.code-block", h("pre", h("code", text)), copyButton(text));
}

/**
 * A row of buttons of which exactly one is selected, like radio buttons.
 * @template {string} T
 * @param {string} label
 * @param {readonly { value: T, label: string }[]} options
 * @param {T} current
 * @param {(value: T) => void} onchange
 */
export function segmented(label, options, current, onchange) {
  const buttons = options.map((option, index) => {
    const onclick = () => {
      buttons.forEach((other, at) => other.setAttribute("aria-pressed", String(at === index)));
      onchange(option.value);
    };
    const key = `${label}/${option.value}`;
    const attributes = { type: "button", "aria-pressed": option.value === current, "data-key": key, onclick };
    return /** @type {HTMLElement} */ (h("button", attributes, option.label));
  });
  return h("div.segmented", { role: "group", "aria-label": label }, buttons);
}

/** @param {{ label: Child, href: string, current?: boolean }[]} links */
export function tabs(links) {
  return h(
    "nav.tabs",
    { "aria-label": "Sections" },
    links.map(({ label, href, current }) => h("a", { href, "aria-current": current ? "page" : null }, label)),
  );
}

/**
 * A relative time that stays current, with the exact time as its tooltip.
 * @param {number | null | undefined} unixMs
 */
export function time(unixMs) {
  return h("time", { "data-unix-ms": unixMs, title: dateTime(unixMs) }, ago(unixMs));
}

setInterval(() => {
  if (document.hidden) return;
  for (const element of document.querySelectorAll("time[data-unix-ms]")) {
    const text = ago(Number(element.getAttribute("data-unix-ms")));
    if (element.textContent !== text) element.textContent = text;
  }
}, 1000);

/**
 * A progress bar. It is hidden from screen readers, so the caller must show the number next to it.
 * @param {number} fraction
 * @param {Tone} [tone]
 */
export function meter(fraction, tone = "accent") {
  const width = `${(Math.min(Math.max(fraction || 0, 0), 1) * 100).toFixed(1)}%`;
  return h("span.meter", { "data-tone": tone, "aria-hidden": true }, h("span", { style: { width } }));
}
