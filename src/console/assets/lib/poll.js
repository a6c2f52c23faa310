// Repeats a read. One request runs at a time, and none while the tab is hidden.

/**
 * @template T
 * @typedef {object} PollState
 * @property {T | null} data The last successful result.
 * @property {unknown} error The error of the last attempt; null if it succeeded.
 * @property {number | null} at When `data` arrived.
 */
/**
 * @template T
 * @typedef {object} Poller
 * @property {PollState<T>} state
 * @property {number} intervalMs
 * @property {() => Promise<void>} refresh Reads now. Resolves once a read that began after the call has ended.
 * @property {(listener: () => void, signal?: AbortSignal) => void} subscribe Calls the listener after each attempt.
 */

/**
 * Resolves after the time, or as soon as the signal aborts.
 * @param {number} ms
 * @param {AbortSignal} [signal]
 * @returns {Promise<void>}
 */
export function sleep(ms, signal) {
  return new Promise((resolve) => {
    const wake = () => {
      clearTimeout(timer);
      signal?.removeEventListener("abort", wake);
      resolve();
    };
    const timer = setTimeout(wake, signal?.aborted ? 0 : ms);
    signal?.addEventListener("abort", wake);
  });
}

/**
 * @template T
 * @param {(signal: AbortSignal) => Promise<T>} load
 * @param {object} options
 * @param {AbortSignal} options.signal
 * @param {number} [options.intervalMs]
 * @param {(data: T) => void} [options.onData]
 * @param {(error: unknown) => void} [options.onError]
 * @returns {Poller<T>}
 */
export function poll(load, { signal, intervalMs = 5000, onData, onError }) {
  /** @type {PollState<T>} */
  const state = { data: null, error: null, at: null };
  const events = new EventTarget();
  /** @type {ReturnType<typeof setTimeout> | undefined} */
  let timer;
  let running = Promise.resolve();
  let isQueued = false;

  async function attempt() {
    isQueued = false;
    clearTimeout(timer);
    if (signal.aborted) return;
    try {
      Object.assign(state, { data: await load(signal), error: null, at: Date.now() });
    } catch (error) {
      state.error = error;
    }
    if (signal.aborted) return;
    timer = setTimeout(refreshIfVisible, intervalMs);
    if (state.error) onError?.(state.error);
    else onData?.(/** @type {T} */ (state.data));
    events.dispatchEvent(new Event("change"));
  }

  function refresh() {
    if (!isQueued) running = running.then(attempt).catch(reportError);
    isQueued = true;
    return running;
  }

  function refreshIfVisible() {
    if (!document.hidden) refresh();
  }

  document.addEventListener("visibilitychange", refreshIfVisible, { signal });
  refresh();
  return {
    state,
    intervalMs,
    refresh,
    subscribe: (listener, until) => events.addEventListener("change", () => listener(), { signal: until ?? signal }),
  };
}
