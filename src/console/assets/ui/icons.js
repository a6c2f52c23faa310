// The console's icons: one stroked SVG path each, in a 24 by 24 view box.

import { svg } from "../lib/dom.js";

/** @type {(x: number, y: number, r: number) => string} */
const circle = (x, y, r) => `M${x - r} ${y}a${r} ${r} 0 1 0 ${2 * r} 0a${r} ${r} 0 1 0 ${-2 * r} 0`;
const RING = circle(12, 12, 9);

/** @type {Record<string, string>} */
const PATHS = {
  alert: "M12 4 2.8 19.5h18.4zM12 10v4M12 16.8v.1",
  archive: "M3 5h18v4H3zM5 9v10h14V9M10 13h4",
  "arrow-right": "M5 12h14M13 6l6 6-6 6",
  "arrow-up": "M12 19V5M6 11l6-6 6 6",
  bars: "M4 6h16M4 12h10M4 18h5",
  check: "m5 12.5 4.5 4.5L19 7.5",
  "chevron-down": "m6 9 6 6 6-6",
  "chevron-right": "m9 6 6 6-6 6",
  clock: `${RING}M12 7v5l3.5 2`,
  close: "M6 6l12 12M18 6 6 18",
  cluster: `${circle(12, 5.5, 2.5)}${circle(5, 18, 2.5)}${circle(19, 18, 2.5)}M10.7 8l-4.4 7.6M13.3 8l4.4 7.6M8 18h8`,
  copy: "M9 9h11v11H9zM5 15H4V4h11v1",
  crown: "M5 18 3.5 8l5 3.5L12 5l3.5 6.5 5-3.5L19 18z",
  download: "M12 4v11M7 11l5 5 5-5M5 20h14",
  edit: "M4 20l1-4.5L16.5 4 20 7.5 8.5 19zM14 6.5l3.5 3.5",
  eye: `M2.5 12Q6 5.5 12 5.5T21.5 12Q18 18.5 12 18.5T2.5 12${circle(12, 12, 2.5)}`,
  file: "M6 3h8l5 5v13H6zM14 3v5h5",
  folder: "M3 5.5h6.5l2 2.5H21v11H3z",
  help: `${RING}M9.5 9.5a2.5 2.5 0 1 1 3.7 2.2q-1.2.6-1.2 1.8M12 16.6v.1`,
  history: "M4 12a8.3 8.3 0 1 0 2.5-6L4 8.5M4 4v4.5h4.5M12.3 8v4.3l3 1.7",
  info: `${RING}M12 11v5.5M12 7.7v.1`,
  key: `${circle(8, 15.5, 4.5)}M11.3 12.3 20 3.5M16.5 7l3 3`,
  keyboard: "M2.5 6h19v12h-19zM6.5 10h.1M10.2 10h.1M13.8 10h.1M17.5 10h.1M8 14.5h8",
  link: "M10 14l4-4M11 7l1.5-1.5a4.2 4.2 0 0 1 6 6L17 13M13 17l-1.5 1.5a4.2 4.2 0 0 1-6-6L7 11",
  lock: "M5 11h14v9.5H5zM8 11V7.5a4 4 0 0 1 8 0V11",
  moon: "M20 14.5A8.5 8.5 0 1 1 9.5 4 7.5 7.5 0 0 0 20 14.5z",
  more: `${circle(5, 12, 1)}${circle(12, 12, 1)}${circle(19, 12, 1)}`,
  pause: "M8.5 5v14M15.5 5v14",
  play: "M7 4.5v15L19 12z",
  plus: "M12 5v14M5 12h14",
  refresh: "M20 12a8.2 8.2 0 1 1-2.5-6L20 8.5M20 4v4.5h-4.5",
  search: `${circle(10.5, 10.5, 6.5)}M15.5 15.5 20 20`,
  server: "M4 4.5h16v6H4zM4 13.5h16v6H4zM7.5 7.5h.1M7.5 16.5h.1",
  shield: "M12 3l7.5 3v5.5q0 6.5-7.5 9.5-7.5-3-7.5-9.5V6zM9 12l2.2 2.2L15 10",
  "sign-out": "M10 4H5v16h5M10 12h10M16 8l4 4-4 4",
  sun: `${
    circle(12, 12, 4)
  }M12 2.5v2M12 19.5v2M2.5 12h2M19.5 12h2M5.3 5.3l1.4 1.4M17.3 17.3l1.4 1.4M5.3 18.7l1.4-1.4M17.3 6.7l1.4-1.4`,
  trash: "M4 7h16M9 7V4h6v3M6 7l1 13h10l1-13M10 11v5M14 11v5",
  undo: "M8 5 4 9l4 4M4 9h10.5a5 5 0 0 1 0 10H9",
  user: `${circle(12, 8, 4)}M4.5 20.5q1-5.5 7.5-5.5t7.5 5.5`,
};

/**
 * A decorative icon. Its control or its neighbour carries the label.
 * @param {string} name
 */
export function icon(name) {
  return svg("svg.icon", { viewBox: "0 0 24 24", "aria-hidden": true }, svg("path", { d: PATHS[name] ?? PATHS.help }));
}

/**
 * The icon for a tone, so that status is never conveyed by colour alone.
 * @param {import("../lib/types.js").Tone} tone
 */
export function toneIcon(tone) {
  return icon(tone === "ok" ? "check" : tone === "warn" || tone === "bad" ? "alert" : "info");
}
