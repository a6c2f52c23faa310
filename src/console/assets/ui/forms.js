// Form controls with their labels and hints.

import { h, uid } from "../lib/dom.js";

/** @typedef {import("../lib/dom.js").Child} Child */
/** @typedef {import("../lib/dom.js").Attributes} Attributes */

/** Names, keys and values are not prose, and must not be sent to a spelling service. */
const VERBATIM = { autocomplete: "off", autocapitalize: "off", spellcheck: false };

/**
 * @param {Child} label
 * @param {HTMLElement} control
 * @param {Child} [hint]
 */
export function field(label, control, hint) {
  control.id ||= uid();
  const hintId = `${control.id}-hint`;
  if (hint) control.setAttribute("aria-describedby", hintId);
  return h("div.field", h("label", { for: control.id }, label), control, hint && h("p.hint", { id: hintId }, hint));
}

/** @param {Attributes} [attributes] */
export function input(attributes = {}) {
  return h("input.input", { type: "text", ...VERBATIM, ...attributes });
}

/** @param {Attributes} [attributes] */
export function textarea(attributes = {}) {
  return h("textarea.input", { rows: 6, ...VERBATIM, ...attributes });
}

/**
 * @param {readonly { value: string | number, label: string, disabled?: boolean }[]} options
 * @param {Attributes} [attributes]
 */
export function select(options, attributes = {}) {
  return h("select.input", attributes, options.map(({ label, ...rest }) => h("option", rest, label)));
}

/**
 * @param {Child} label
 * @param {Attributes} [attributes]
 */
export function checkbox(label, attributes = {}) {
  const box = h("input", { type: "checkbox", ...attributes });
  return { element: h("label.checkbox", box, h("span", label)), input: box };
}
