// A line chart. Its legend shows the newest values, or those under the pointer; the arrow keys move the cursor too.

import { fill, h, svg } from "../../lib/dom.js";
import { clockTime } from "../../lib/format.js";
import { latest } from "./series.js";

/** @typedef {{ label: string, samples: import("./series.js").Samples, colour: number, dashed?: boolean }} Line */
/** @typedef {{ lines: Line[], startMs: number, stepMs: number }} ChartData */

const COLOURS = 5;
const STEPS = [1, 2, 3, 4, 5, 6, 8, 10, 20, 30, 40, 50, 60, 80, 100, 200, 300, 400, 500, 600, 800];

/**
 * A round number for the top of the axis.
 * @param {number} highest
 * @param {number} base 1024 for sizes, and 1000 otherwise.
 */
function axisTop(highest, base) {
  if (highest <= 0) return 1;
  const unit = base ** Math.floor(Math.log(highest) / Math.log(base));
  return (STEPS.find((step) => step * unit >= highest) ?? base) * unit;
}

/**
 * The runs of consecutive samples, as points of a 100 by 100 box. A line breaks where samples are missing.
 * @param {Line} line
 * @param {number} top
 */
function runsOf({ samples }, top) {
  /** @type {string[][][]} */
  const runs = [];
  samples.forEach((value, at) => {
    if (value === null) return;
    if (at === 0 || samples[at - 1] === null) runs.push([]);
    runs.at(-1)?.push([at * 100 / (samples.length - 1), 100 - value * 100 / top].map((number) => number.toFixed(2)));
  });
  return runs;
}

/** @param {Line} line */
const styleOf = ({ colour }) => ({ "--line": `var(--series-${colour % COLOURS})` });

/**
 * @param {Line} line
 * @param {number} top
 * @param {boolean} hasArea
 */
function paths(line, top, hasArea) {
  const runs = runsOf(line, top);
  // "h0" makes a lone sample a dot.
  const stroke = runs.map((run) => `M${run.join("L")}h0`).join("");
  const area = runs.map((run) => `M${run.join("L")}V100H${run[0][0]}z`).join("");
  return svg(
    "g",
    { style: styleOf(line) },
    hasArea && svg("path.area", { d: area }),
    svg("path.line", { d: stroke, class: line.dashed && "dashed" }),
  );
}

/**
 * @param {string} title
 * @param {(value: number | null) => string} format
 * @param {{ base?: number, hasArea?: boolean }} [options]
 */
export function chart(title, format, { base = 1000, hasArea = false } = {}) {
  const [legend, yAxis, xAxis, cursor] = ["legend", "y", "x", "cursor"].map((part) => h(`div.chart-${part}`));
  const drawing = svg("svg", { viewBox: "0 0 100 100", preserveAspectRatio: "none", "aria-hidden": true });
  const message = h("p.chart-message.muted.small", "Loading…");
  const plot = h("div.chart-plot", { tabindex: 0, role: "img", "aria-label": title }, drawing, cursor, message);
  /** @type {ChartData} */
  let data = { lines: [], startMs: 0, stepMs: 0 };
  /** @type {number | null} */
  let pointed = null;
  const lastIndex = () => (data.lines[0]?.samples.length ?? 0) - 1;

  /** @param {number | null} index */
  function point(index) {
    const at = pointed = index === null || lastIndex() < 1 ? null : Math.min(Math.max(index, 0), lastIndex());
    cursor.hidden = at === null;
    if (at !== null) {
      cursor.style.left = `${at * 100 / lastIndex()}%`;
      cursor.classList.toggle("flipped", at > lastIndex() / 2);
      fill(cursor, h("span", clockTime(data.startMs + at * data.stepMs)));
    }
    const entries = data.lines.map((line) =>
      h(
        "span",
        h("span.swatch", { class: line.dashed && "dashed", style: styleOf(line) }),
        line.label,
        h("strong", format(at === null ? latest(line.samples) : line.samples[at])),
      )
    );
    fill(legend, entries);
  }

  /** @param {PointerEvent} event */
  function follow(event) {
    const { left, width } = plot.getBoundingClientRect();
    point(Math.round((event.clientX - left) / width * lastIndex()));
  }

  plot.addEventListener("pointerdown", follow);
  plot.addEventListener("pointermove", follow);
  plot.addEventListener("pointerleave", () => point(null));
  plot.addEventListener("blur", () => point(null));
  plot.addEventListener("keydown", ({ key }) => {
    if (key === "ArrowLeft" || key === "ArrowRight") point((pointed ?? lastIndex()) + (key === "ArrowLeft" ? -1 : 1));
  });
  point(null);

  return {
    element: h("figure.chart", h("figcaption", h("h3", title), legend), yAxis, plot, xAxis),
    /**
     * @param {ChartData} next
     * @param {string} ifEmpty
     */
    show(next, ifEmpty) {
      data = next;
      const values = data.lines.flatMap((line) => line.samples).filter((value) => value !== null);
      const highest = Math.max(0, ...values);
      const top = axisTop(highest, base);
      const times = [0, 0.5, 1].map((part) => clockTime(data.startMs + part * lastIndex() * data.stepMs));
      fill(drawing, data.lines.map((line) => paths(line, top, hasArea)));
      fill(yAxis, values.length > 0 && [format(top), format(top / 2), "0"].map((text) => h("span", text)));
      fill(xAxis, values.length > 0 && times.map((text) => h("span", lastIndex() > 60 ? text.slice(0, 5) : text)));
      fill(message, !values.length && ifEmpty);
      plot.ariaLabel = `${title}: ${values.length ? `at most ${format(highest)} since ${times[0]}` : ifEmpty}`;
      point(pointed);
    },
  };
}
