// Puts and deletes over time, as bars. Each bar links to its period.

import { h } from "../../lib/dom.js";
import { duration, plural, utcDateTime } from "../../lib/format.js";

const BARS_MIN = 30;

/**
 * @param {import("./change-search.js").ChangeSearch} summary
 * @param {(from: number, to: number) => string} linkTo
 */
export function changeChart({ periods, periodMs }, linkTo) {
  const sums = [...periods.values()];
  const total = (/** @type {"puts" | "deletes"} */ kind) => sums.reduce((all, sum) => all + sum[kind], 0);
  const legend = h(
    "div.row.change-totals",
    h("span", h("i.puts"), plural(total("puts"), "put")),
    h("span", h("i.deletes"), plural(total("deletes"), "delete")),
    h("span.muted.small", `Each bar is ${duration(periodMs)} · Times in UTC`),
  );
  const starts = [...periods.keys()].filter((start) => start !== null);
  if (!starts.length) return legend;
  const end = Math.max(...starts) + periodMs;
  const begin = Math.min(...starts, end - BARS_MIN * periodMs);
  const most = Math.max(...sums.map(({ puts, deletes }) => puts + deletes));
  const percent = (/** @type {number} */ fraction) => `${(100 * fraction).toFixed(3)}%`;
  const bars = [...periods].reverse().map(([start, { puts, deletes }]) => {
    if (start === null) return null;
    const title = `${utcDateTime(start)}: ${plural(puts, "put")}, ${plural(deletes, "delete")}`;
    const style = { left: percent((start - begin) / (end - begin)), width: percent(periodMs / (end - begin)) };
    return h(
      "a",
      { href: linkTo(start, start + periodMs - 1), title, "aria-label": title, style },
      deletes > 0 && h("i.deletes", { style: { height: percent(deletes / most) } }),
      puts > 0 && h("i.puts", { style: { height: percent(puts / most) } }),
    );
  });
  const axis = h("div.spread.muted.small.num", [begin, end].map((time) => h("span", utcDateTime(time).slice(0, 19))));
  return h("div.stack-s", legend, h("div.change-chart", bars), axis);
}
