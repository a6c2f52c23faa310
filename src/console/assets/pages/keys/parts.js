// Small elements that several views of the Keys page share.

import { ApiError } from "../../lib/api.js";
import { toText } from "../../lib/bytes.js";
import { fill, h } from "../../lib/dom.js";
import { count, dateTime, sentence } from "../../lib/format.js";
import { badge, button, copyButton } from "../../ui/controls.js";
import { icon } from "../../ui/icons.js";
import { errorNotice, notice } from "../../ui/states.js";
import { folderLink, foldersOf, showKey, unpack } from "./bytestring.js";

const CRUMBS_MAX = 12;
/**
 * The store samples the clock about once a minute, so a write has only an earliest and a latest possible time. If the
 * two are closer than this, the console shows one approximate time.
 */
const NARROW_MS = 120_000;

/**
 * A key or prefix as a heading, with links to the folders above it.
 * @param {string} path
 */
export function pathHeading(path) {
  const folders = foldersOf(path.slice(0, -1)).slice(0, CRUMBS_MAX);
  const links = folders.map((folder, at) =>
    h("a", { href: folderLink(folder) }, showKey(folder.slice(folders[at - 1]?.length)))
  );
  return h(
    "div.path-heading",
    h("a.path-back.small", { href: folderLink(folders.at(-1) ?? "") }, "‹ Back to the tree"),
    h("h2.mono", links, showKey(path.slice(folders.at(-1)?.length))),
    copyButton(toText(unpack(path)) ?? showKey(path), "Copy the name"),
  );
}

/** @param {string} reason */
export function readOnlyBadge(reason) {
  return h("span.row.small.muted", badge([icon("lock"), "Read-only"]), reason);
}

/**
 * When a version was written, as exactly as the store knows it.
 * @param {import("./store.js").Version} version
 * @param {(unixMs: number) => string} [format]
 */
export function writtenAt({ notBefore, notAfter }, format = dateTime) {
  const known = notBefore ?? notAfter;
  if (known === null) return "–";
  if (notBefore === notAfter) return h("span", { title: dateTime(known) }, format(known));
  const isNarrow = notBefore !== null && (notAfter ?? Date.now()) - notBefore < NARROW_MS;
  const word = isNarrow ? "about" : notBefore === null ? "before" : "after";
  const bounds = [
    notBefore !== null && `Not before ${format(notBefore)}.`,
    notAfter !== null && `Not after ${format(notAfter)}.`,
  ];
  return h(
    "span",
    { title: bounds.filter(Boolean).join(" ") },
    h("span.muted", `${word} `),
    format(known).replace(/:\d\d /, " "),
  );
}

/**
 * Buttons that step through the parts of something large. Calls `show` for the first part at once.
 * @param {number} parts
 * @param {(part: number) => unknown} show Returns `false` to stay on the current part.
 */
export function pager(parts, show) {
  const label = h("span.muted.small.num", { role: "status" });
  let current = 0;
  /** @param {number} wanted */
  const go = (wanted) => {
    const part = Math.min(Math.max(wanted, 0), parts - 1);
    if (show(part) === false) return;
    current = part;
    fill(label, `Part ${count(part + 1)} of ${count(parts)}`);
    slider.value = String(part);
  };
  const slider = h("input.grow", { type: "range", min: 0, max: parts - 1, "aria-label": "Part" });
  slider.addEventListener("change", () => go(Number(slider.value)));
  go(0);
  return parts > 1 && h(
    "div.pager.row",
    button("Previous", { small: true, onclick: () => go(current - 1) }),
    button("Next", { small: true, onclick: () => go(current + 1) }),
    slider,
    label,
  );
}

/**
 * Saves bytes as a file that is named after the key.
 * @param {string} key
 * @param {Uint8Array} bytes
 */
export function download(key, bytes) {
  // Any other type would let a browser render a value in the console's origin.
  const url = URL.createObjectURL(new Blob([bytes.slice()], { type: "application/octet-stream" }));
  const name = showKey(key.slice(key.lastIndexOf("/") + 1)).slice(0, 100) || "value";
  h("a", { href: url, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(url), 10_000);
}

/** @param {unknown} error */
export function rejection(error) {
  if (!(error instanceof ApiError) || error.code !== "quota_exceeded") return errorNotice(error);
  return notice(
    "bad",
    "Not saved: a quota or the disk space is exhausted",
    h("p", sentence(error.message)),
    h("p", "Deletes, and writes that do not increase usage, still succeed. An administrator can raise a quota."),
  );
}
