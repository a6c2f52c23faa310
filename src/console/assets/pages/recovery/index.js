// The Recovery page: archives with their restorable windows, past changes, and mirrors and feeds with their lag.

import { ApiError, get } from "../../lib/api.js";
import { h } from "../../lib/dom.js";
import { isAdmin } from "../../lib/session.js";
import { codeBlock, tabs } from "../../ui/controls.js";
import { card, pageHeader } from "../../ui/layout.js";
import { empty, freshness, live } from "../../ui/states.js";
import { archiveCard } from "./archive.js";
import { changesLink, eventList } from "./change-list.js";
import { ChangeSearch } from "./change-search.js";
import { syncsView } from "./syncs.js";
import { whatChanged } from "./what-changed.js";

/** @typedef {import("./archive.js").Backup} Backup */
/** @typedef {import("./points.js").Archive} Archive */

const WINDOWS_WAIT_MS = 1000;
const MASS_DELETES_SHOWN = 3;
/** Polls reuse a search for this many times as long as it took, so that an open tab costs the node little. */
const SEARCH_REUSE_FACTOR = 100;

function noArchive() {
  const text = "If all disks are lost, so is the data. A backup target copies every write off-site within about a " +
    "second, and allows point-in-time recovery.";
  const commands = "quorate backup keys generate key.txt\n" +
    "quorate backup add main s3://bucket/prefix --recipient PUBLIC_KEY";
  return card({}, empty("No backup target", text, { icon: "archive", action: codeBlock(commands) }));
}

/** @param {AbortSignal} signal */
function massDeletesView(signal) {
  /** @type {(summary: ChangeSearch) => import("../../lib/dom.js").Child} */
  const view = ({ events, isComplete }) => [
    events.length > 0 && eventList("Mass deletes", events.slice(0, MASS_DELETES_SHOWN), refresh),
    isComplete
      ? !events.length && h("p.past-footer.muted", "The history has none.")
      : h("p.past-footer.muted", "This list and the timeline cover only the newest part of the history."),
  ];
  /** @type {{ search: ChangeSearch, until: number } | undefined} */
  let last;
  async function load() {
    const started = performance.now();
    if (last && started < last.until) return last.search;
    const search = await new ChangeSearch({ view: "summary" }, signal).read(Infinity, { pages: 15 });
    last = { search, until: started + (performance.now() - started) * SEARCH_REUSE_FACTOR };
    return search;
  }
  function refresh() {
    last = undefined;
    list.refresh();
  }
  const list = live(load, view, { signal, intervalMs: 30_000 });
  return { ...list, refresh };
}

/**
 * @param {AbortSignal} signal
 * @param {import("./restore.js").Context} context
 */
function archivesView(signal, context) {
  /** @type {Map<string, ReturnType<typeof archiveCard>>} Cards outlive polls, because they hold the user's input. */
  let cards = new Map();

  /**
   * Requests for restorable windows whose result no poll has used yet, by target name and URL.
   * @type {Map<string, Promise<Archive | ApiError>>}
   */
  const reads = new Map();
  /** @type {Map<string, Archive | ApiError>} The last result of each request in `reads`. */
  const results = new Map();

  /** @param {Backup} backup */
  const withWindows = async (backup) => {
    const [id, path] = [`${backup.name} ${backup.url}`, `/v1/backups/${encodeURIComponent(backup.name)}/windows`];
    // Wait only briefly for the windows, so that an unreachable archive does not delay showing the target's status.
    const read = reads.get(id) ?? get(path, { signal }).catch((error) => {
      if (error instanceof ApiError) return error;
      reads.delete(id);
      throw error;
    });
    reads.set(id, read);
    /** @type {Promise<null>} */
    const timeout = new Promise((resolve) => setTimeout(() => resolve(null), WINDOWS_WAIT_MS));
    const result = await Promise.race([read, timeout]);
    if (result) {
      reads.delete(id);
      results.set(id, result);
    }
    return { backup, archive: results.get(id) ?? null };
  };

  async function load() {
    /** @type {{ backups: Backup[] }} */
    const { backups } = await get("/v1/backups", { signal });
    return await Promise.all(backups.map(withWindows));
  }

  /** @param {Awaited<ReturnType<typeof load>>} targets */
  function view(targets) {
    cards = new Map(targets.map(({ backup, archive }) => {
      const card = cards.get(backup.name) ?? archiveCard(backup.name, () => list.refresh(), context);
      card.show(backup, archive);
      return [backup.name, card];
    }));
    return cards.size ? [...cards.values()].map((card) => card.element) : noArchive();
  }

  const list = live(load, view, { signal, intervalMs: 3000 });
  return list;
}

/** @param {import("../../lib/router.js").Page} page */
export function render(page) {
  const { root, signal, path, query } = page;
  const subtitle = "What can be restored, and how much a disaster would lose now.";
  const isChanges = path[0] === "changes";
  const sections = tabs([
    { label: "Overview", href: "#/recovery", current: !isChanges },
    { label: "What changed?", href: changesLink(""), current: isChanges },
  ]);
  if (isChanges) {
    const header = pageHeader("Recovery", { subtitle: "Find a change in the history, and put the keys back." });
    return root.append(header, sections, ...whatChanged(page));
  }
  if (!isAdmin()) {
    const text =
      "Archives, mirrors and feeds need the admin permission on all keys. Their alarms are shown to everyone.";
    const action = h("a.button", { href: "#/cluster" }, "See the alarms");
    return root.append(
      pageHeader("Recovery", { subtitle }),
      sections,
      card({}, empty("For administrators only", text, { icon: "lock", action })),
    );
  }
  const deletes = massDeletesView(signal);
  const archives = archivesView(signal, { query, changes: () => deletes.poller.state.data, onUndone: deletes.refresh });
  deletes.poller.subscribe(() => archives.refresh(), signal);
  const actions = freshness(archives.poller, signal);
  root.append(
    pageHeader("Recovery", { subtitle, actions }),
    sections,
    archives.element,
    card({ title: "Newest mass deletes", flush: true }, deletes.element),
    syncsView(signal),
  );
}
