// The restorable windows of an archive on a time axis in UTC. It is a slider that stops only at restorable moments.

import { fill, h, update } from "../../lib/dom.js";
import { count, duration, plural, size } from "../../lib/format.js";
import { button } from "../../ui/controls.js";
import { showKey } from "../keys/bytestring.js";
import { prefixOf } from "./change-list.js";
import { nearest, spansOf, utc } from "./points.js";

/** @typedef {import("./points.js").Archive} Archive */
/** @typedef {import("./points.js").Span} Span */
/** @typedef {import("./change-search.js").ChangeSearch} ChangeSearch */
/** @typedef {(point: import("./points.js").Point) => void} OnPick */

const SECOND = 1000;
const DAY = 86_400_000;
const STEPS = [
  ...[1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 10_800, 21_600, 43_200].map((n) => n * SECOND),
  ...[1, 2, 7, 14, 30, 90, 365].map((days) => days * DAY),
];
const LENGTH_MIN = 4 * SECOND;
const ZOOM = 4;
const TICKS_MAX = 8;
const KEY_STEPS_MAX = 100;
const MARKS_MAX = 40;
const DATE = new Intl.DateTimeFormat("en-GB", { day: "numeric", month: "short", timeZone: "UTC" });

/**
 * A round step that divides the span into at most `parts`.
 * @param {Span} span
 * @param {number} parts
 */
function stepOf({ from, to }, parts) {
  const least = (to - from) / parts;
  return STEPS.find((step) => step >= least) ?? Math.ceil(least / DAY) * DAY;
}

/**
 * @param {Span} view
 * @param {number} time
 */
const fractionOf = (view, time) => (time - view.from) / (view.to - view.from);

/**
 * @param {Span} view
 * @param {number} time
 */
const offsetOf = (view, time) => `${(Math.min(Math.max(fractionOf(view, time), 0), 1) * 100).toFixed(3)}%`;

/** @param {Span} view */
function ticks(view) {
  const step = stepOf(view, TICKS_MAX);
  const marks = [];
  for (let time = Math.ceil(view.from / step) * step; time <= view.to; time += step) {
    const label = time % DAY === 0 ? DATE.format(time) : utc(time).slice(11, step < 60 * SECOND ? 19 : 16);
    // A label at the very edge would reach outside the card.
    const isInside = Math.abs(fractionOf(view, time) - 0.5) < 0.46;
    if (isInside) marks.push(h("span.timeline-tick", { style: { left: offsetOf(view, time) } }, label));
  }
  return marks;
}

/**
 * The windows, gaps and full snapshots that are in view.
 * @param {Archive} archive
 * @param {Span} view
 */
function shapes(archive, view) {
  /** @type {(kind: string, span: Span, title: string) => import("../../lib/dom.js").Child} */
  const shape = (kind, { from, to }, title) => {
    const [left, right] = [offsetOf(view, from), offsetOf(view, to)];
    const style = { left, "--length": `calc(${right} - ${left})` };
    return to >= view.from && from <= view.to && h("span", { class: `timeline-${kind}`, title, style });
  };
  const spans = spansOf(archive, "time");
  const gaps = spans.slice(1).map((span, index) => ({ from: spans[index].to, to: span.from }));
  return [
    gaps.map((gap) => gap.to > gap.from && shape("gap", gap, `Gap of ${duration(gap.to - gap.from)}: not restorable`)),
    spans.map((span) => shape("window", span, `Restorable from ${utc(span.from)} to ${utc(span.to)}`)),
    archive.fulls.map(({ time_unix_ms: at, revision, bytes }) =>
      at !== null &&
      shape("full", { from: at, to: at }, `Full snapshot at ${utc(at)}, revision ${count(revision)}, ${size(bytes)}`)
    ),
  ];
}

/**
 * The changes that are in view: bars on the track, and a button for each of the largest mass deletes.
 * @param {ChangeSearch} summary
 * @param {Span} view
 * @param {OnPick} onPick
 */
function changeMarks({ events, periods, periodMs }, view, onPick) {
  const most = Math.max(...[...periods.values()].map(({ puts, deletes }) => puts + deletes));
  const bars = [...periods].map(([start, { puts, deletes }]) => {
    if (start === null || start > view.to || start + periodMs <= view.from) return null;
    const [left, right] = [offsetOf(view, start), offsetOf(view, start + periodMs)];
    const style = { left, "--length": `calc(${right} - ${left})`, height: `${2 + 14 * (puts + deletes) / most}px` };
    return h("span.timeline-changes", { style, title: `${plural(puts, "put")}, ${plural(deletes, "delete")}` });
  });
  const shown = events.map((event) => ({ event, at: event.time_min_unix_ms ?? event.time_max_unix_ms ?? 0 }))
    // The time of a delete is a range, which can begin before the view.
    .filter(({ event, at }) => (event.time_max_unix_ms ?? at) >= view.from && at <= view.to)
    .sort((a, b) => a.event.deletes - b.event.deletes).slice(-MARKS_MAX);
  const buttons = shown.map(({ event, at }) => {
    const title = `${plural(event.deletes, "key")} deleted under ${showKey(prefixOf(event)) || "several prefixes"} at ${
      utc(at)
    }`;
    const onclick = () => onPick({ kind: "revision", value: event.first_revision - 1 });
    const attributes = { type: "button", title, "aria-label": title, "data-key": `mark ${event.first_revision}` };
    return h("button", { ...attributes, onclick, style: { left: offsetOf(view, at) } }, h("i.timeline-delete"));
  });
  const cuts = shown.map(({ at }) => h("span.timeline-cut", { style: { left: offsetOf(view, at) } }));
  return { shapes: [bars, cuts], buttons };
}

/**
 * The time that a key press moves the slider to; null if it is not a navigation key.
 * @param {KeyboardEvent} event
 * @param {Archive} archive
 * @param {Span} view
 * @param {number} from
 */
function movedBy({ key, shiftKey }, archive, view, from) {
  const spans = spansOf(archive, "time");
  const fulls = archive.fulls.flatMap((full) => full.time_unix_ms ?? []);
  const step = shiftKey ? SECOND : stepOf(view, KEY_STEPS_MAX);
  const [first, last] = [nearest(spans, 0), Math.max(...spans.map((span) => span.to))];
  switch (key) {
    case "ArrowLeft":
    case "ArrowDown":
      return nearest(spans, (Math.ceil(from / step) - 1) * step, -1);
    case "ArrowRight":
    case "ArrowUp":
      return nearest(spans, (Math.floor(from / step) + 1) * step, 1);
    case "PageDown":
      return nearest(spans, fulls.findLast((time) => time < from) ?? first);
    case "PageUp":
      return nearest(spans, fulls.find((time) => time > from) ?? last);
    case "Home":
      return first;
    case "End":
      return last;
    default:
      return null;
  }
}

function legend() {
  const entries = [["window", "Restorable"], ["gap", "Gap"], ["full", "Full snapshot"], ["changes", "Changes"], [
    "delete",
    "Mass delete",
  ]];
  return entries.map(([kind, label]) => h("span.timeline-legend", h("i", { class: `timeline-${kind}` }), label));
}

/**
 * @param {Archive} archive Must have a restorable window with times, as must every archive passed to `show`.
 * @param {OnPick} choose
 * @param {() => ChangeSearch | null | undefined} changes
 */
export function timeline(archive, choose, changes) {
  const onPick = (/** @type {number} */ value) => choose({ kind: "time", value });
  const events = h("div.timeline-events");
  /** @type {number | null} */
  let picked = null;
  /** @type {Span | null} Null while the whole archive is shown. */
  let zoomed = null;
  const [marks, axis, cursor] = [h("div"), h("div.timeline-axis"), h("span.timeline-cursor")];
  const track = h("div.timeline-track", { role: "slider", tabindex: 0, "aria-label": "Restore point" }, marks, cursor);
  const zoomIn = button("Zoom in", { small: true, kind: "ghost", onclick: () => zoom(1 / ZOOM) });
  const zoomOut = button("Zoom out", { small: true, kind: "ghost", onclick: () => zoom(ZOOM) });

  function whole() {
    const spans = spansOf(archive, "time");
    const to = Math.max(...spans.map((span) => span.to));
    return { from: Math.min(spans[0].from, to - LENGTH_MIN), to };
  }

  const view = () => zoomed ?? whole();

  /** @param {number} factor Multiplies the length of the view, which is centred on the picked moment. */
  function zoom(factor) {
    const [all, { from, to }] = [whole(), view()];
    const length = Math.max((to - from) * factor, LENGTH_MIN);
    const start = Math.min(Math.max((picked ?? to) - length / 2, all.from), all.to - length);
    zoomed = length < all.to - all.from ? { from: start, to: start + length } : null;
    draw();
  }

  function draw() {
    const [all, shown] = [whole(), view()];
    const summary = changes();
    const changed = summary && changeMarks(summary, shown, choose);
    fill(marks, shapes(archive, shown), changed?.shapes);
    update(events, changed?.buttons);
    fill(axis, ticks(shown));
    cursor.hidden = picked === null;
    cursor.style.left = offsetOf(shown, picked ?? all.to);
    track.ariaValueMin = String(all.from);
    track.ariaValueMax = String(all.to);
    track.ariaValueNow = String(picked ?? all.to);
    track.ariaValueText = picked === null ? "None picked" : utc(picked);
    zoomIn.ariaDisabled = String(shown.to - shown.from <= LENGTH_MIN);
    zoomOut.ariaDisabled = String(zoomed === null);
  }

  /** @param {PointerEvent} event */
  function pickAt({ clientX }) {
    const [{ left, width }, { from, to }] = [track.getBoundingClientRect(), view()];
    const time = from + Math.min(Math.max((clientX - left) / width, 0), 1) * (to - from);
    onPick(nearest(spansOf(archive, "time"), Math.round(time / SECOND) * SECOND));
  }

  track.addEventListener("pointerdown", (event) => {
    if (event.button !== 0) return;
    track.setPointerCapture(event.pointerId);
    pickAt(event);
  });
  track.addEventListener("pointermove", (event) => track.hasPointerCapture(event.pointerId) && pickAt(event));
  track.addEventListener("keydown", (event) => {
    if (event.ctrlKey || event.metaKey || event.altKey) return;
    const moved = movedBy(event, archive, view(), picked ?? whole().to);
    if (moved !== null) onPick(moved);
    else if (event.key === "+" || event.key === "-") zoom(event.key === "+" ? 1 / ZOOM : ZOOM);
    else return;
    event.preventDefault();
  });

  const keys = "Arrow keys move, with Shift by one second. Page Up and Page Down go to snapshots. + and − zoom.";
  const tools = h("div.spread", h("div.row.muted.small", legend(), "Times in UTC"), h("div.row", zoomOut, zoomIn));
  return {
    element: h("div.timeline", events, track, axis, tools, h("p.hint.timeline-keys", keys)),
    /**
     * @param {Archive} current
     * @param {number | null} moment
     */
    show(current, moment) {
      [archive, picked] = [current, moment];
      const isOutOfView = zoomed && picked !== null && (picked < zoomed.from || picked > zoomed.to);
      if (isOutOfView) zoom(1);
      else draw();
    },
  };
}
