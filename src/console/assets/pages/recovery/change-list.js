// The list of past changes, each with its undo button, and the card that a folder shows.

import { bytesOf } from "../../lib/bytes.js";
import { h, update } from "../../lib/dom.js";
import { count, dateTime, utcDateTime } from "../../lib/format.js";
import { href } from "../../lib/router.js";
import { canReadPrefix, canWrite, canWritePrefix } from "../../lib/session.js";
import { badge, button } from "../../ui/controls.js";
import { card } from "../../ui/layout.js";
import { errorState, loading } from "../../ui/states.js";
import { keyLink, keyOf, pack, showKey, unpack } from "../keys/bytestring.js";
import { throttled } from "../keys/changes.js";
import { writtenAt } from "../keys/parts.js";
import { ChangeSearch } from "./change-search.js";
import { openUndo } from "./undo.js";

/** @typedef {import("./change-search.js").ChangeEvent} ChangeEvent */
/**
 * @typedef {object} ListOptions
 * @property {Map<number, string | null>} [writers]
 * @property {(unixMs: number) => string} [formatTime] UTC by default, like all times on the Recovery page.
 */

const FOLDER_EVENTS = 5;

/**
 * @param {string} prefix
 * @param {Record<string, string | number | null>} [params]
 */
export function changesLink(prefix, params = {}) {
  return href(["recovery", "changes"], { prefix: showKey(prefix) || null, ...params });
}

/** @param {ChangeEvent} event */
export const prefixOf = (event) => pack(bytesOf(event, "prefix") ?? new Uint8Array());

/**
 * @param {ChangeEvent} event
 * @param {(unixMs: number) => string} format
 */
function timeOf({ time_min_unix_ms: notBefore, time_max_unix_ms: notAfter }, format) {
  const isExact = notBefore !== null && notAfter !== null && notAfter - notBefore < 1000;
  const version = /** @type {import("../keys/store.js").Version} */ ({ notBefore, notAfter });
  return isExact ? h("span", { title: dateTime(notBefore) }, format(notBefore)) : writtenAt(version, format);
}

/**
 * @param {ChangeEvent} event
 * @param {() => unknown} onUndone
 * @param {ListOptions} options
 */
function eventRow(event, onUndone, { writers, formatTime = utcDateTime }) {
  const { first_revision: first, revision: last, puts, deletes, mass_delete } = event;
  const isKey = puts + deletes === 1;
  const name = isKey ? keyOf(event) : prefixOf(event);
  const mayUndo = isKey ? canWrite(unpack(name)) : canWritePrefix(unpack(name)) && canReadPrefix(unpack(name));
  const onclick = () => openUndo({ name, isKey, moment: { kind: "revision", value: first - 1 }, event }, onUndone);
  const link = isKey ? keyLink(name, { tab: "history", to: last }) : changesLink(name, { from: first, to: last });
  const users = [...new Set([writers?.get(first), writers?.get(last)])].filter(Boolean).join(", ");
  const revisions = first === last ? `revision ${last}` : `revisions ${first} to ${last}`;
  return h(
    "li",
    { class: mass_delete && "mass-delete" },
    h(
      "div.grow",
      h(
        "div.row",
        deletes > 0 && badge(`${count(deletes)} deleted`, "bad"),
        puts > 0 && badge(`${count(puts)} written`),
        h("a.mono.wrap", { href: link }, isKey ? showKey(name) : name ? `${showKey(name)}…` : "Several prefixes"),
      ),
      h("div.muted.small.wrap", timeOf(event, formatTime), ` · ${revisions}`, users && [" · by ", h("strong", users)]),
    ),
    mayUndo && button("Undo…", { small: true, onclick, key: `undo ${first} ${showKey(name)}` }),
  );
}

/**
 * @param {string} label
 * @param {ChangeEvent[]} events
 * @param {() => unknown} onUndone
 * @param {ListOptions} options
 */
export function eventList(label, events, onUndone, options = {}) {
  return h("ol.past-changes", { "aria-label": label }, events.map((event) => eventRow(event, onUndone, options)));
}

/**
 * The newest changes of a folder in the history.
 * @param {string} prefix
 * @param {import("../keys/changes.js").Changes} changes
 * @param {AbortSignal} signal
 */
export function folderHistory(prefix, changes, signal) {
  const [body, query] = [h("div", loading()), { prefix: unpack(prefix) }];
  const load = async () => {
    try {
      let { events, isComplete } = await new ChangeSearch(query, signal).read(FOLDER_EVENTS, { pages: 3 });
      if (events.some((event) => event.mass_delete)) {
        // Join the parts of a large delete, so that its undo covers all of them.
        const summary = await new ChangeSearch({ ...query, view: "summary" }, signal).read(Infinity, { pages: 12 });
        /** @param {ChangeEvent} part */
        const whole = (part) =>
          summary.events.find((all) => all.first_revision <= part.revision && part.revision <= all.revision);
        events = [...new Set(events.map((event) => event.mass_delete && whole(event) || event))];
      }
      const none = isComplete ? "The history has no changes here." : "None of the newest changes is in this folder.";
      update(
        body,
        events.length
          ? eventList("Past revisions", events, reload, { formatTime: dateTime })
          : h("p.state.muted", none),
      );
    } catch (error) {
      update(body, errorState(error, () => void reload()));
    }
  };
  const reload = throttled(load, 3000, signal);
  changes.subscribe((list) => (!list || list.some(({ key }) => key.startsWith(prefix))) && reload(), signal);
  reload();
  const actions = h("a.button.compact", { href: changesLink(prefix) }, "What changed?");
  return card({ title: "Recent history", actions, flush: true }, body);
}
