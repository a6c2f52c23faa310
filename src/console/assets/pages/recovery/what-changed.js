// The "What changed?" tab: the changes of a prefix in a span of time.

import { fill, h, update } from "../../lib/dom.js";
import { navigate, reload } from "../../lib/router.js";
import { isAdmin } from "../../lib/session.js";
import { button } from "../../ui/controls.js";
import { field, input } from "../../ui/forms.js";
import { card } from "../../ui/layout.js";
import { errorNotice, loading, notice } from "../../ui/states.js";
import { parseKey, showKey, unpack } from "../keys/bytestring.js";
import { changeChart } from "./change-chart.js";
import { changesLink, eventList } from "./change-list.js";
import { ChangeSearch, findWriters } from "./change-search.js";
import { parsePoint, utc } from "./points.js";
import { openUndo } from "./undo.js";

const ROWS = 15;
const MORE_ROWS = 100;
/** @type {Record<string, number>} */
const UNIT_MS = { s: 1000, m: 60_000, h: 3_600_000, d: 86_400_000 };
const FORMS = "an age such as 30m, 2h or 7d, a time in UTC such as 2026-11-20 09:30, or a revision";

/**
 * @param {string} text
 * @returns {import("./undo-choice.js").Moment}
 */
function parseMoment(text) {
  const age = /^(\d+) ?([smhd])$/.exec(text);
  if (age) return { kind: "time", value: Math.max(Date.now() - Number(age[1]) * UNIT_MS[age[2]], 0) };
  const point = parsePoint(text);
  if (!point || point.kind === "latest") throw new Error(`"${text}" is not a moment. Enter ${FORMS}.`);
  return point;
}

/**
 * A form of one line, which shows the error that its action throws.
 * @param {HTMLElement[]} fields
 * @param {string} label
 * @param {() => unknown} action
 */
function lineForm(fields, label, action) {
  const problem = h("div", { hidden: true });
  /** @param {Event} event */
  const onsubmit = (event) => {
    event.preventDefault();
    try {
      action();
      problem.hidden = true;
    } catch (error) {
      fill(problem, errorNotice(error));
      problem.hidden = false;
    }
  };
  return h("form.stack-s", { onsubmit }, h("div.change-form", fields, button(label, { type: "submit" })), problem);
}

/**
 * A card that lists the events of a search, and continues it on demand.
 * @param {string} title
 * @param {ChangeSearch} search
 * @param {() => void} [onDraw]
 */
function searchCard(title, search, onDraw) {
  /** @type {Map<number, string | null>} */
  const writers = new Map();
  const [list, footer] = [h("div"), h("div.past-footer.stack-s")];
  const isSummary = search.query.view === "summary";
  let shown = 0;
  const draw = () => {
    update(list, eventList(title, search.events.slice(0, shown), () => search.signal.aborted || reload(), { writers }));
    onDraw?.();
  };
  async function more() {
    shown += shown ? MORE_ROWS : ROWS;
    fill(footer, loading("Reading the history…"));
    try {
      await search.read(isSummary ? Infinity : shown, { onPage: draw });
      const { events, isComplete } = search;
      const label = events.length >= shown ? "Show more" : "Search further back";
      fill(
        footer,
        !events.length && h("p.muted", isComplete ? "None in this span." : "None in the newest part of this span."),
        (!isComplete || events.length > shown) && h("div", button(label, { small: true, onclick: more })),
      );
      draw();
      await findWriters(events.slice(0, shown), writers, search.signal);
      draw();
    } catch (error) {
      fill(footer, errorNotice(error), h("div", button("Try again", { small: true, onclick: more })));
    }
  }
  more();
  return card({ title, flush: true }, list, footer);
}

/**
 * @param {string} prefix
 * @param {string[]} span The texts of its start and its end.
 * @param {AbortSignal} signal
 */
function results(prefix, span, signal) {
  const [from, to] = span.map((text) => text ? parseMoment(text) : null);
  const query = {
    prefix: unpack(prefix),
    [from?.kind === "time" ? "since_unix_ms" : "from_revision"]: from?.value,
    [to?.kind === "time" ? "until_unix_ms" : "to_revision"]: to?.value,
  };
  const search = (/** @type {string} */ view) => new ChangeSearch({ ...query, view }, signal);
  const [summary, chart] = [search("summary"), h("div.stack")];
  const drawChart = () =>
    update(
      chart,
      changeChart(summary, (from, to) => changesLink(prefix, { from: utc(from), to: utc(to) })),
      !summary.isComplete && h("p.hint", "The older part of this span has not been read yet."),
      summary.compacted > 0 &&
        notice("info", "", `Changes up to revision ${summary.compacted} are compacted. Only an archive has them.`),
    );
  const subtitle = isAdmin()
    ? "Users are named where the audit log records writes (--audit write:PREFIX)."
    : "Only the keys that you are authorized to read.";
  return [
    card({ title: "Changes over time", subtitle }, chart),
    searchCard("Mass deletes", summary, drawChart),
    h("div.change-lists", searchCard("Revisions", search("revisions")), searchCard("Deleted keys", search("deleted"))),
  ];
}

/** @param {import("../../lib/router.js").Page} page */
export function whatChanged({ query, signal }) {
  const [prefix, from, to] = [["prefix", "All keys"], ["from", "Oldest"], ["to", "Now"]]
    .map(([name, placeholder]) => input({ class: "mono", value: query.get(name) ?? "", placeholder }));
  const span = () => [from, to].map((control) => control.value.trim());
  const filter = lineForm([field("Key prefix", prefix), field("From", from), field("To", to)], "Show changes", () => {
    span().filter(Boolean).forEach(parseMoment);
    const link = changesLink(parseKey(prefix.value), { from: span()[0] || null, to: span()[1] || null });
    return link === location.hash ? reload() : navigate(link);
  });
  const top = card({}, h("div.stack-s", filter, h("p.hint", `From and To take ${FORMS}.`)));
  try {
    const [name, moment] = [parseKey(prefix.value), input({ class: "mono", placeholder: "10m", required: true })];
    const preview = () =>
      openUndo({ name, isKey: false, moment: parseMoment(moment.value.trim()) }, () => signal.aborted || reload());
    const title = h("span.wrap", `Put ${showKey(name) || "all keys"} back to any moment`);
    const form = lineForm([field("Age, time (UTC) or revision", moment)], "Preview", preview);
    return [top, ...results(name, span(), signal), card({ title }, form)];
  } catch (error) {
    return [top, errorNotice(error)];
  }
}
