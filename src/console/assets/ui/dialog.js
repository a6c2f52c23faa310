// Modal dialogs on the native element, which traps the focus, closes on Escape and gives the focus back.

import { fill, h, uid } from "../lib/dom.js";
import { button, whileBusy } from "./controls.js";
import { field, input } from "./forms.js";
import { errorNotice } from "./states.js";
import { reportWrite } from "./toast.js";

/** @typedef {import("../lib/dom.js").Child} Child */
/** @typedef {import("../lib/api.js").WriteResult} WriteResult */

/**
 * The `close` event comes only with a later frame, and the contents, which may be a secret, must not stay until then.
 * @param {HTMLDialogElement} element
 */
function dismiss(element) {
  element.close();
  element.remove();
}

export function closeDialogs() {
  for (const dialog of document.querySelectorAll("dialog")) dismiss(dialog);
}

/**
 * @param {object} options
 * @param {Child} options.title
 * @param {Child} options.body
 * @param {Child} [options.actions]
 * @param {boolean} [options.wide]
 * @param {() => void} [options.onClose]
 * @param {() => void} [options.onSubmit]
 */
export function openDialog({ title, body, actions, wide, onClose, onSubmit }) {
  const titleId = uid();
  const openerKey = document.activeElement?.getAttribute("data-key");
  const element = h("dialog.dialog", { class: wide && "wide", "aria-labelledby": titleId });
  const close = () => dismiss(element);
  const form = h(
    "form",
    h("h2.dialog-title", { id: titleId }, title),
    h("div.dialog-body.stack", typeof body === "string" ? h("p", body) : body),
    actions && h("div.dialog-actions", actions),
    // Last, so that the first field gets the focus.
    h("div.dialog-close", button("Close dialog", { icon: "close", iconOnly: true, kind: "ghost", onclick: close })),
  );
  form.addEventListener("submit", (event) => {
    event.preventDefault();
    onSubmit?.();
  });
  element.addEventListener("close", () => {
    element.remove();
    // A poll may have replaced the control that opened the dialog.
    const opener = openerKey && document.querySelector(`[data-key="${CSS.escape(openerKey)}"]`);
    if (opener instanceof HTMLElement && document.activeElement === document.body) opener.focus();
    onClose?.();
  });
  element.append(form);
  document.body.append(element);
  element.showModal();
  return { element, close };
}

/**
 * A dialog with a form. Resolves to whether it was submitted; for a write, to whether the write may have been applied.
 * @param {object} options
 * @param {Child} options.title
 * @param {Child} options.body
 * @param {string} [options.submitLabel]
 * @param {boolean} [options.danger]
 * @param {boolean} [options.wide]
 * @param {string} [options.done] The message for a committed write.
 * @param {() => unknown} options.onSubmit An error, a rejected write or `false` keeps the dialog open.
 * @returns {Promise<boolean>}
 */
export function formDialog({ title, body, submitLabel = "Save", danger, wide, done = "Saved", onSubmit }) {
  return new Promise((resolve) => {
    const problem = h("div.dialog-problem");
    const submit = button(submitLabel, { type: "submit", kind: danger ? "danger" : "primary" });
    let running = Promise.resolve();
    let isSubmitted = false;

    async function run() {
      fill(problem);
      try {
        const result = await onSubmit();
        if (result === false) return;
        if (typeof result === "object" && result !== null && "outcome" in result) {
          const written = /** @type {WriteResult} */ (result);
          if (written.outcome === "rejected" && dialog.element.open) throw written.error;
          reportWrite(written, done);
          if (written.outcome === "rejected") return;
        }
        isSubmitted = true;
        dialog.close();
      } catch (error) {
        fill(problem, errorNotice(error));
        problem.scrollIntoView({ block: "nearest" });
      }
    }

    const dialog = openDialog({
      title,
      wide,
      body: [typeof body === "string" ? h("p", body) : body, problem],
      actions: [button("Cancel", { onclick: () => dialog.close() }), submit],
      onSubmit: () => whileBusy(submit, () => running = run()),
      // Closing the dialog does not cancel a write in flight, so wait for its outcome.
      onClose: () => running.then(() => resolve(isSubmitted)),
    });
  });
}

/**
 * @param {object} options
 * @param {Child} options.title
 * @param {Child} [options.body]
 * @param {string} [options.confirmLabel]
 * @param {boolean} [options.danger]
 * @param {string} [options.typeToConfirm] Text that the user must type first.
 */
export function confirm({ title, body, confirmLabel = "Confirm", danger, typeToConfirm }) {
  const typed = input({ required: true });
  return formDialog({
    title,
    danger,
    submitLabel: confirmLabel,
    body: [
      typeof body === "string" ? h("p", body) : body,
      typeToConfirm && field(["Type ", h("code", typeToConfirm), " to confirm"], typed),
    ],
    onSubmit() {
      if (typeToConfirm && typed.value !== typeToConfirm) throw new Error(`The text must be "${typeToConfirm}".`);
    },
  });
}
