// The watch that all views of the Keys page share. Each watch occupies a connection, and a browser allows only about
// six connections to a node across all tabs.
//
// The watch resumes after its last revision. Where that is impossible, subscribers get a gap and read again.

import { sleep } from "../../lib/poll.js";
import { watch } from "../../lib/watch.js";
import { keyOf } from "./bytestring.js";
import { scopeQuery } from "./scopes.js";

/** @typedef {{ key: string, revision: number, isDelete: boolean, isNew: boolean, hasLease: boolean, at: number }} Change */
/** @typedef {{ gap: string, at: number }} Gap */
/** @typedef {import("../../lib/watch.js").WatchState | "overloaded"} State */

const RECENT_MAX = 500;
/** Beyond this rate, parsing would make the page sluggish, and nobody could read the changes. */
const CHANGES_PER_SECOND_MAX = 10_000;
const OVERLOAD_PAUSE_MS = 3000;

/**
 * Returns a function that schedules `work`. Calls are coalesced, and at least `pauseMs` passes between two runs.
 * @param {() => unknown} work Returns or resolves to `false` to be run again.
 * @param {number} pauseMs
 * @param {AbortSignal} signal
 */
export function throttled(work, pauseMs, signal) {
  let [isWanted, isRunning] = [false, false];
  return async () => {
    isWanted = true;
    if (isRunning) return;
    isRunning = true;
    try {
      while (isWanted && !signal.aborted) {
        isWanted = false;
        const began = performance.now();
        const hasFailed = await work() === false;
        isWanted ||= hasFailed;
        await sleep(Math.max(pauseMs, hasFailed ? 3000 : performance.now() - began), signal);
      }
    } finally {
      isRunning = false;
    }
  };
}

export class Changes {
  /** @type {(Change | Gap)[]} Oldest first. */
  recent = [];
  /** @type {State} */
  state = "connecting";
  /** @type {unknown} */
  error = null;
  /** @type {import("./scopes.js").Scope | null} */
  scope = null;
  onState = () => {};
  /** @type {Set<(changes: Change[] | null, gap?: Gap) => void>} */
  #subscribers = new Set();
  #watch = new AbortController();
  /** @type {number | null} The revision up to which all changes have arrived. */
  #revision = null;
  #second = { began: 0, changes: 0 };

  /** @param {AbortSignal} signal */
  constructor(signal) {
    this.signal = signal;
    document.addEventListener("visibilitychange", () => this.#start(), { signal });
  }

  /**
   * @param {(changes: Change[] | null, gap?: Gap) => void} subscriber Gets null if anything may have changed.
   * @param {AbortSignal} signal
   */
  subscribe(subscriber, signal) {
    this.#subscribers.add(subscriber);
    signal.addEventListener("abort", () => this.#subscribers.delete(subscriber));
  }

  /** Makes the subscribers read again. */
  invalidate() {
    for (const subscriber of this.#subscribers) subscriber(null);
  }

  /** @param {import("./scopes.js").Scope} scope */
  follow(scope) {
    if (scope === this.scope) return;
    [this.scope, this.#revision, this.recent] = [scope, null, []];
    this.#start();
  }

  /**
   * @param {State} state
   * @param {unknown} [error]
   */
  #setState(state, error) {
    if (state === this.state) return;
    [this.state, this.error] = [state, error];
    this.onState();
  }

  /** @param {number} [delayMs] */
  async #start(delayMs = 0) {
    this.#watch.abort();
    this.#watch = new AbortController();
    const signal = AbortSignal.any([this.#watch.signal, this.signal]);
    if (delayMs > 0) await sleep(delayMs, signal);
    if (!this.scope || document.hidden || signal.aborted) return;
    const from = this.#revision === null ? null : this.#revision + 1;
    await watch({ ...scopeQuery(this.scope), keys_only: true, progress: "2s", from_revision: from }, {
      signal,
      onState: (state, error) => this.#setState(state, error),
      onProgress: (revision) => this.#advance(revision),
      onChanges: (events, revision) => this.#receive(events, revision),
      onCompacted: (revision) =>
        this.#skip(`Changes up to revision ${revision} were compacted before they arrived.`, 250),
    });
  }

  /** @param {number} revision */
  #advance(revision) {
    const isFirst = this.#revision === null;
    this.#revision = Math.max(this.#revision ?? 0, revision);
    // Keys may have changed between the subscribers' first read and the start of the watch.
    if (isFirst) this.invalidate();
  }

  /**
   * @param {import("../../lib/api.js").Json[]} events
   * @param {number} revision
   */
  #receive(events, revision) {
    const at = Date.now();
    if (Math.abs(at - this.#second.began) >= 1000) this.#second = { began: at, changes: 0 };
    if (this.#second.changes > CHANGES_PER_SECOND_MAX) {
      this.#skip(
        `Too many changes to follow: some after revision ${this.#revision} are not listed.`,
        OVERLOAD_PAUSE_MS,
      );
      return this.#setState("overloaded");
    }
    this.#second.changes += events.length;
    this.#advance(revision);
    const changes = events.map((event) => {
      const [isDelete, isNew] = [event.type === "delete", event.version === 1];
      return { key: keyOf(event), revision, isDelete, isNew, hasLease: Boolean(event.lease), at };
    });
    this.#remember(changes);
    for (const subscriber of this.#subscribers) subscriber(changes);
  }

  /** @param {(Change | Gap)[]} entries */
  #remember(entries) {
    this.recent.push(...entries.slice(-RECENT_MAX));
    if (this.recent.length > 2 * RECENT_MAX) this.recent = this.recent.slice(-RECENT_MAX);
  }

  /**
   * Records a gap, and continues with the newest revision.
   * @param {string} reason
   * @param {number} delayMs
   */
  #skip(reason, delayMs) {
    const gap = { gap: reason, at: Date.now() };
    this.#revision = null;
    this.#remember([gap]);
    this.#start(delayMs);
    for (const subscriber of this.#subscribers) subscriber(null, gap);
  }
}
