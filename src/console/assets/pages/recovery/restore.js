// Picks a restore point of one archive, and shows the commands that restore it. The console does not run them.

import { fill, h, update } from "../../lib/dom.js";
import { count, dateTime, duration, list, plural, utcDateTime } from "../../lib/format.js";
import { button, codeBlock } from "../../ui/controls.js";
import { field, input } from "../../ui/forms.js";
import { notice } from "../../ui/states.js";
import { eventList } from "./change-list.js";
import { restoreCommand } from "./command.js";
import { destinationForm } from "./destination.js";
import { obstacle, parsePoint, spansOf, textOf, utc } from "./points.js";
import { timeline } from "./timeline.js";

/** @typedef {import("./points.js").Archive} Archive */
/** @typedef {import("./points.js").Point} Point */
/**
 * @typedef {object} Context
 * @property {URLSearchParams} query May preset `point` and `prefix`.
 * @property {() => import("./change-search.js").ChangeSearch | null | undefined} changes The summary of the history.
 * @property {() => unknown} onUndone
 */

/** @param {Point} point */
function meaning(point) {
  if (point.kind === "latest") return "The end of the archive, at the time when the command runs.";
  if (point.kind === "revision") return `The state just after revision ${count(point.value)}.`;
  return `The state at ${utcDateTime(point.value)}, which is ${dateTime(point.value)}, your local time.`;
}

/** @param {Archive} archive */
function summary(archive) {
  const spans = spansOf(archive, "time");
  if (!spans.length) return "The archive records no times.";
  const [from, to] = [spans[0].from, Math.max(...spans.map((span) => span.to))];
  const [first, last] = [from, to].map((time) => utc(time).slice(0, 19).replace("T", " "));
  return [
    `${first} to ${last} UTC (${duration(to - from)})`,
    spans.length > 1 ? plural(spans.length - 1, "gap") : "no gaps",
    archive.truncated && "older parts are not shown",
  ].filter(Boolean).join(" · ");
}

/**
 * @param {import("./destination.js").Step} step
 * @param {number} index
 */
function stepView({ name, text, command }, index) {
  const title = `${index + 1}. ${name}`;
  return h(
    "div.stack-s",
    { role: "group", "aria-label": title },
    h("h3", title),
    h("p.hint", text),
    codeBlock(command),
  );
}

/**
 * @param {Archive} archive Must have a restorable window, as must every archive passed to `show`.
 * @param {Context} context
 */
export function restorePanel(archive, { query, changes, onUndone }) {
  const typed = input({ class: "mono", placeholder: "2026-11-20T09:30:00Z", oninput: draw, value: query.get("point") });
  const slider = timeline(archive, choose, changes);
  const [range, verdict, commands] = [h("span.muted.small"), h("div.restore-verdict.stack-s"), h("div.stack")];
  const destination = h("div.stack.restore-destination");
  /** @type {ReturnType<typeof destinationForm> | null} Created late, when this node's addresses are known. */
  let form = null;

  /** @param {Point} point */
  function choose(point) {
    typed.value = textOf(point);
    draw();
  }

  /** @param {Point} point */
  function drawCommands(point) {
    if (!form) {
      fill(destination, (form = destinationForm(archive.encrypted, draw, query.get("prefix"))).element, commands);
    }
    const preview = "It changes nothing. The store's credentials come from the environment, or add --credentials-file.";
    const missing = form.missing();
    const steps = [
      { name: "Preview", text: preview, command: restoreCommand("restore plan", archive, point) },
      ...missing.length ? [] : form.steps(archive, point),
    ];
    update(
      commands,
      ...steps.map(stepView),
      missing.length > 0 && notice("info", "", `Fill in ${list(missing)} to get the restore command.`),
    );
  }

  /** @param {NonNullable<ReturnType<typeof obstacle>>} problem */
  function refusal({ reason, instead }) {
    const onclick = () => {
      choose(instead);
      typed.focus();
    };
    const use = button(`Use ${textOf(instead)}`, { small: true, onclick, key: "instead" });
    return notice("warn", "This point cannot be restored", h("div.stack-s", reason, h("div", use)));
  }

  function draw() {
    const text = typed.value.trim();
    const point = parsePoint(text);
    const problem = point && obstacle(archive, point);
    const spans = spansOf(archive, "time");
    const marked = changes()?.events.find((event) =>
      point?.kind === "revision" && event.first_revision === point.value + 1
    );
    const moment = point?.kind === "time"
      ? point.value
      : point?.kind === "latest"
      ? spans.at(-1)?.to
      : marked?.time_min_unix_ms;
    slider.element.hidden = !spans.length;
    if (spans.length) slider.show(archive, problem ? null : moment ?? null);
    update(range, summary(archive));
    const help = text
      ? h("p.hint.text-warn", 'Enter a time such as 2026-11-20T09:30:00Z, a revision, or "latest".')
      : h("p.hint", "Pick a moment on the timeline, or type it, to get the restore command.");
    update(
      verdict,
      problem ? refusal(problem) : point ? h("p.hint", meaning(point)) : help,
      marked && eventList("The next change", [marked], onUndone),
    );
    destination.hidden = !point || problem !== null;
    if (point && !problem) drawCommands(point);
  }

  verdict.role = "status";
  const latest = button("Latest", { onclick: () => choose({ kind: "latest" }) });
  return {
    element: h(
      "div.stack.restore",
      h("div.spread", h("h3", "Restorable window"), range),
      slider.element,
      h("div.stack-s", h("div.restore-point", field("Time (UTC) or revision", typed), latest), verdict),
      destination,
    ),
    /** @param {Archive} current */
    show(current) {
      archive = current;
      draw();
    },
  };
}
