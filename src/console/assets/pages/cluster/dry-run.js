// A dialog for an admin request that can be applied only after its dry run has been shown.

import { request, write } from "../../lib/api.js";
import { fill, h } from "../../lib/dom.js";
import { sentence } from "../../lib/format.js";
import { health } from "../../lib/health.js";
import { button, whileBusy } from "../../ui/controls.js";
import { openDialog } from "../../ui/dialog.js";
import { errorNotice, loading, notice } from "../../ui/states.js";
import { reportWrite } from "../../ui/toast.js";

/** @typedef {import("../../lib/dom.js").Child} Child */
/** @typedef {import("../../lib/api.js").Json} Json */
/** @typedef {{ method: string, path: string, json?: unknown }} Plan */

const TIMEOUT_MS = 20_000;

/**
 * @param {object} options
 * @param {string} options.title
 * @param {Child} options.intro
 * @param {HTMLElement} [options.fields] Without fields, the dry run starts at once.
 * @param {() => Plan} options.plan Throws if the fields are invalid.
 * @param {(reply: Json) => Child} options.effect Shows the response to the dry run.
 * @param {string} options.applyLabel
 * @param {boolean} [options.danger]
 * @param {(reply: Json) => string} options.done
 */
export function dryRunDialog({ title, intro, fields, plan, effect, applyLabel, danger, done }) {
  const result = h("div.stack.dry-run", { "aria-live": "polite" });
  const preview = button(fields ? "Dry run" : "Repeat dry run", { type: "submit" });
  const apply = button(applyLabel, { kind: danger ? "danger" : "primary", disabled: true, onclick: applyPlan });
  /** @type {Plan | null} */
  let shown = null;
  let generation = 0;

  /** @param {Child} content */
  function reset(content) {
    shown = null;
    apply.disabled = true;
    fill(result, content);
    return ++generation;
  }

  async function dryRun() {
    const current = reset(loading("Running the dry run…"));
    try {
      const planned = plan();
      const { data } = await request(planned.method, planned.path, { json: planned.json, query: { dry_run: true } });
      // Drop the result if the user edited the form during the dry run.
      if (current !== generation) return;
      const warnings = /** @type {string[]} */ (data.warnings).map((text) => h("p", sentence(text)));
      const warning = warnings.length > 0 && notice("warn", null, h("div.stack-s", warnings));
      fill(result, h("h3", "Dry run: nothing has changed yet"), effect(data), warning);
      shown = planned;
      apply.disabled = false;
    } catch (error) {
      if (current === generation) fill(result, errorNotice(error));
    }
    result.scrollIntoView({ block: "nearest" });
  }

  async function applyPlan() {
    if (!shown) return;
    const written = await write(shown.method, shown.path, { json: shown.json, timeoutMs: TIMEOUT_MS });
    health.refresh();
    if (written.outcome === "rejected" && dialog.element.open) {
      reset(errorNotice(written.error));
      return preview.focus();
    }
    dialog.close();
    reportWrite(written, written.data ? done(written.data) : title);
  }

  fields?.addEventListener("input", () => reset(null));
  const dialog = openDialog({
    title,
    body: [h("p.muted", intro), fields, result],
    actions: [button("Cancel", { onclick: () => dialog.close() }), preview, apply],
    onSubmit: () => whileBusy(preview, dryRun),
  });
  if (!fields) whileBusy(preview, dryRun);
}
