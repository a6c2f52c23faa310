// Keyboard shortcuts: one key, or two in a row such as "g k". They are off while the user types or a dialog is open.

/** @type {Set<{ keys: string, description: string, run: () => void }>} */
export const shortcuts = new Set();

const SEQUENCE_MS = 1500;
let previous = { key: "", at: 0 };

/**
 * @param {string} keys
 * @param {string} description
 * @param {() => void} run
 * @param {AbortSignal} [signal] Removes the shortcut.
 */
export function shortcut(keys, description, run, signal) {
  if (signal?.aborted) return;
  const entry = { keys, description, run };
  shortcuts.add(entry);
  signal?.addEventListener("abort", () => shortcuts.delete(entry));
}

document.addEventListener("keydown", (event) => {
  if (event.defaultPrevented || event.ctrlKey || event.metaKey || event.altKey) return;
  if (event.target instanceof Element && event.target.closest("input, textarea, select")) return;
  if (document.querySelector("dialog[open], #app[hidden]")) return;
  const sequence = event.timeStamp - previous.at < SEQUENCE_MS ? `${previous.key} ${event.key}` : "";
  const all = [...shortcuts];
  const found = all.find(({ keys }) => keys === sequence) ?? all.find(({ keys }) => keys === event.key);
  previous = { key: found ? "" : event.key, at: event.timeStamp };
  if (!found) return;
  event.preventDefault();
  found.run();
});
