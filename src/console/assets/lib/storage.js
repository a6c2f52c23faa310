// One item of web storage. Falls back to memory in a browser that blocks storage.

/**
 * @param {"localStorage" | "sessionStorage"} area
 * @param {string} name
 */
export function stored(area, name) {
  /** @type {string | null} */
  let fallback = null;
  return {
    get() {
      try {
        return globalThis[area].getItem(name) ?? fallback;
      } catch {
        return fallback;
      }
    },
    /** @param {string | null} value */
    set(value) {
      try {
        if (value === null) globalThis[area].removeItem(name);
        else globalThis[area].setItem(name, value);
        fallback = null;
      } catch {
        fallback = value;
      }
    },
  };
}
