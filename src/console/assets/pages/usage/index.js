// The Usage page: the prefixes that hold the most bytes, and those that take the most writes.

import { show, startsWith, unshow } from "../../lib/bytes.js";
import { h, update } from "../../lib/dom.js";
import { dateTime, plural, size } from "../../lib/format.js";
import { href, navigate, reload } from "../../lib/router.js";
import { canReadPrefix, readablePrefixes } from "../../lib/session.js";
import { button, meter, segmented } from "../../ui/controls.js";
import { icon } from "../../ui/icons.js";
import { card, pageHeader } from "../../ui/layout.js";
import { empty, errorNotice, loading, notice } from "../../ui/states.js";
import { UsageCount } from "./sums.js";

/** @typedef {(change: Record<string, string>) => string} Link The address of this page with other parameters. */

const SHOWN_MAX = 20;
/** A count pauses after this many requests, which read about five million rows. */
const PAGES_MAX = 100;
const DEPTHS = ["1", "2", "3"].map((value) => ({ value, label: plural(Number(value), "level") }));
const WINDOWS = [{ value: "5m", label: "5 min" }, { value: "1h", label: "1 h" }, { value: "24h", label: "24 h" }];

/**
 * A sum's main figure, and the others.
 * @param {UsageCount} usage
 * @param {import("./sums.js").Sum} sum
 */
function figures(usage, { count, bytes, deletes }) {
  if (!usage.countsWrites) return [size(bytes), plural(count, "key")];
  return [plural(count, "write"), `${deletes ? `${plural(deletes, "delete")} · ` : ""}${size(bytes)}`];
}

/**
 * @param {UsageCount} usage
 * @param {import("./sums.js").Group} group
 * @param {Link} link
 */
function groupItem(usage, group, link) {
  const [name, share] = [show(group.name), usage.weight(group) / usage.weight(usage.total)];
  const [main, others] = figures(usage, group);
  const target = group.isKey ? href(["keys"], { key: name }) : link({ prefix: name });
  return h(
    "li.usage-group",
    h("a.mono", { href: target, "data-key": name }, icon(group.isKey ? "file" : "folder"), name),
    h("strong", main),
    meter(share, usage.countsWrites ? "info" : "accent"),
    h("span.muted.small", `${others} · ${(share * 100).toFixed(1)} %`),
  );
}

/** @param {UsageCount} usage */
function notes(usage) {
  if (!usage.isDone && usage.total.count === 0) return "";
  return [
    `${usage.isDone ? "Total" : "So far"}: ${figures(usage, usage.total).join(" · ")}.`,
    usage.groups.length > SHOWN_MAX && `The top ${SHOWN_MAX} are shown.`,
    usage.isCompacted
      ? "Counted since the last compaction."
      : usage.sinceUnixMs && `Counted since ${dateTime(usage.sinceUnixMs)}.`,
    usage.isApproximate && "The writes are spread over many prefixes, so each row is a lower bound.",
  ].filter(Boolean).join(" ");
}

/**
 * Runs a count, and shows its result as it grows.
 * @param {UsageCount} usage
 * @param {Link} link
 * @param {AbortSignal} signal
 */
function ranking(usage, link, signal) {
  const element = h("div.stack", loading("Counting…"));
  /** @param {import("../../lib/dom.js").Child} status */
  const draw = (status) =>
    update(
      element,
      status,
      usage.groups.length > 0 &&
        h("ol.usage-groups", usage.groups.slice(0, SHOWN_MAX).map((group) => groupItem(usage, group, link))),
      h("p.muted.small", notes(usage)),
    );

  async function run() {
    const resume = h("div", button("Continue counting", { small: true, onclick: run }));
    try {
      for (let pages = 0; pages < PAGES_MAX; pages++) {
        await usage.readPage(signal);
        if (usage.isDone) return draw(!usage.groups.length && empty(usage.countsWrites ? "No writes" : "No keys"));
        draw(h("p.row.muted", { role: "status" }, h("span.spinner"), "Counting…"));
      }
      draw([notice("warn", "The count is incomplete", "It has paused to limit the load on this node."), resume]);
    } catch (error) {
      draw([errorNotice(error), resume]);
    }
  }

  run();
  return element;
}

/**
 * @param {string} prefix
 * @param {Link} link
 */
function breadcrumbs(prefix, link) {
  const parts = prefix.match(/^\/?[^/]*\/|[^/]*\/|[^/]+/g) ?? [];
  return h(
    "nav.row.usage-path",
    { "aria-label": "Prefix" },
    h("a", { href: link({ prefix: "" }) }, "All keys"),
    parts.map((
      part,
      at,
    ) => [icon("chevron-right"), h("a.mono", { href: link({ prefix: parts.slice(0, at + 1).join("") }) }, part)]),
  );
}

/** @param {import("../../lib/router.js").Page} page */
export function render({ root, query, signal }) {
  const [prefix, depth, window] = [query.get("prefix") ?? "", query.get("depth") ?? "1", query.get("window") ?? "1h"];
  /** @type {Link} */
  const link = (change) => href(["usage"], { prefix, depth, window, ...change });
  const bytes = unshow(prefix);
  const isWhole = canReadPrefix(bytes);
  const prefixes = isWhole ? [bytes] : readablePrefixes().filter((own) => startsWith(own, bytes));
  root.append(pageHeader("Usage", {
    subtitle: isWhole ? "Select a prefix to look inside it." : "Only the prefixes that you can read are counted.",
    actions: [
      segmented("Depth", DEPTHS, depth, (depth) => navigate(link({ depth }))),
      h("a.button", { href: href(["keys"], { prefix: prefix || null }) }, "Browse keys"),
      button("Count again", { icon: "refresh", onclick: reload }),
    ],
  }));
  if (prefix) root.append(breadcrumbs(prefix, link));
  if (!prefixes.length) {
    return root.append(empty("No permission", "Usage needs the read permission on a whole prefix.", { icon: "lock" }));
  }
  const actions = segmented("Period", WINDOWS, window, (window) => navigate(link({ window })));
  root.append(
    h(
      "div.usage-rankings",
      card(
        { title: "Most bytes", subtitle: "Current keys and values, without their history." },
        ranking(new UsageCount(prefixes, { by: "bytes", depth }), link, signal),
      ),
      card(
        { title: "Most writes", subtitle: "Puts and deletes.", actions },
        ranking(new UsageCount(prefixes, { by: "writes", depth, window }), link, signal),
      ),
    ),
  );
}
