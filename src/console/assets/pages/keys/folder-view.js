// The detail view of a prefix: its key count, its delete button, its contents, and a live list of changes.

import { get } from "../../lib/api.js";
import { fill, h } from "../../lib/dom.js";
import { messageOf } from "../../lib/errors.js";
import { count, plural, sentence, zonedClockTime } from "../../lib/format.js";
import { canReadPrefix } from "../../lib/session.js";
import { badge, button } from "../../ui/controls.js";
import { card } from "../../ui/layout.js";
import { empty } from "../../ui/states.js";
import { folderHistory } from "../recovery/change-list.js";
import { keyLink, showKey, unpack } from "./bytestring.js";
import { throttled } from "./changes.js";
import { confirmDeletePrefix } from "./deletion.js";
import { FolderList } from "./folder-list.js";
import { pathHeading, readOnlyBadge } from "./parts.js";
import { scopeLabel, whyPrefixReadOnly } from "./scopes.js";

/** @typedef {import("./changes.js").Change} Change */
/** @typedef {import("./changes.js").Changes} Changes */
/** @typedef {import("./changes.js").Gap} Gap */

const LISTED_MAX = 100;

/** @param {Change | Gap} entry */
function feedRow(entry) {
  const at = h("span.muted.small.num", zonedClockTime(entry.at));
  if ("gap" in entry) return h("li.gap", badge("Gap", "warn"), h("span.grow", entry.gap), at);
  const { key, revision, isDelete, isNew } = entry;
  return h(
    "li",
    isDelete ? badge("Deleted", "bad") : isNew ? badge("Created", "ok") : badge("Updated"),
    h(
      "a.mono.truncate.grow",
      { href: keyLink(key, { tab: "history", to: revision }), title: showKey(key) },
      showKey(key),
    ),
    h("span.muted.small.num", { title: "Revision" }, `#${revision}`),
    at,
  );
}

/**
 * @param {string} prefix
 * @param {Changes} changes
 * @param {AbortSignal} signal
 */
function feed(prefix, changes, signal) {
  /** @param {Change | Gap} entry */
  const belongs = (entry) => "gap" in entry || entry.key.startsWith(prefix);
  let unlisted = changes.recent.filter(belongs).slice(-LISTED_MAX);
  let [total, isPaused] = [unlisted.length, false];
  const list = h("ol.feed", { "aria-label": "Changes" });
  const waiting = empty("No changes received", "Changes appear while this page is connected.", { icon: "history" });
  const summary = h("span");
  const scope = changes.scope && changes.scope.start.length > prefix.length && `Only ${scopeLabel(changes.scope)}. `;
  const draw = throttled(
    () => {
      if (!isPaused) list.prepend(...unlisted.splice(0).reverse().map(feedRow));
      while (list.children.length > LISTED_MAX) list.lastElementChild?.remove();
      waiting.hidden = list.children.length > 0;
      const shown = total > LISTED_MAX ? `The newest ${LISTED_MAX} of ${count(total)} changes` : "Newest first";
      fill(summary, scope, isPaused ? `Paused. ${plural(total, "change")} so far.` : `${shown}.`);
    },
    250,
    signal,
  );
  changes.subscribe((arrived, gap) => {
    const entries = gap ? [gap] : (arrived ?? []).filter(belongs);
    if (entries.length === 0) return;
    total += gap ? 0 : entries.length;
    unlisted = unlisted.concat(entries).slice(-LISTED_MAX);
    draw();
  }, signal);
  const pause = button("Pause", { small: true });
  pause.addEventListener("click", () => {
    isPaused = !isPaused;
    fill(pause, isPaused ? "Resume" : "Pause");
    draw();
  });
  draw();
  return card({ title: "Live changes", subtitle: summary, actions: pause, flush: true }, list, waiting);
}

/**
 * @param {string} prefix
 * @param {Changes} changes
 * @param {AbortSignal} signal
 */
function keyCount(prefix, changes, signal) {
  if (!canReadPrefix(unpack(prefix))) return h("p.muted", "The tree shows the keys that you are authorized to read.");
  const element = h("p.muted.key-count", "Counting…");
  const load = async () => {
    try {
      const page = await get("/v1/kv", {
        query: { prefix: unpack(prefix), count_only: true },
        signal,
        timeoutMs: 30_000,
      });
      fill(element, h("strong", plural(page.count, "key")), ` at revision ${page.revision}`);
      return true;
    } catch (error) {
      fill(element, `Not counted. ${sentence(messageOf(error))}`);
      return /** @type {import("../../lib/api.js").ApiError} */ (error).status === 400;
    }
  };
  const reload = throttled(load, 1000, signal);
  /** @param {Change} change */
  const matters = ({ key, isNew, isDelete }) => (isNew || isDelete) && key.startsWith(prefix);
  changes.subscribe((list) => (!list || list.some(matters)) && reload(), signal);
  reload();
  return element;
}

/**
 * @param {string} prefix
 * @param {Changes} changes
 * @param {AbortSignal} signal
 */
export function folderView(prefix, changes, signal) {
  const readOnly = whyPrefixReadOnly(prefix);
  const remove = async () => {
    await confirmDeletePrefix(prefix);
    changes.invalidate();
  };
  const header = prefix === "" ? h("h2", "All keys") : h(
    "div.detail-header",
    pathHeading(prefix),
    readOnly ? readOnlyBadge(readOnly) : button("Delete prefix", { icon: "trash", onclick: remove }),
  );
  return h(
    "div.stack",
    h("section.card.detail.stack-s", header, keyCount(prefix, changes, signal)),
    new FolderList(prefix, changes, signal).element,
    folderHistory(prefix, changes, signal),
    feed(prefix, changes, signal),
  );
}
