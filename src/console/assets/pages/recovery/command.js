// Builds `quorate restore` commands for a POSIX shell.

import { shellQuote } from "../../lib/format.js";
import { textOf } from "./points.js";

/** @typedef {import("./points.js").Archive} Archive */
/** @typedef {import("./points.js").Point} Point */

/**
 * @param {string} name
 * @param {string} value
 */
export function option(name, value) {
  // A separate word that begins with "-" would be read as another option.
  return `--${name}${value.startsWith("-") ? "=" : " "}${shellQuote(value)}`;
}

/**
 * Like {@link option}, but leaves a leading `~/` unquoted so that the shell expands it.
 * @param {string} name
 * @param {string} path
 */
export function pathOption(name, path) {
  return /^~\/./.test(path) ? `--${name} ~/${shellQuote(path.slice(2))}` : option(name, path);
}

/**
 * @param {"restore" | "restore plan"} verb
 * @param {Archive} archive
 * @param {Point} point
 * @param {string[]} [lines] Further options, already quoted.
 */
export function restoreCommand(verb, archive, point, lines = []) {
  const target = point.kind === "latest" ? [] : [option(`to-${point.kind}`, textOf(point))];
  return [
    `quorate ${verb} ${option("from", archive.url)}`,
    // Always name the cluster: a repository also holds the archives of clusters that were restored from it.
    [option("cluster", archive.cluster), ...target].join(" "),
    ...Object.entries(archive.store_options).map(([name, value]) => option("store-option", `${name}=${value}`)),
    ...lines,
  ].join(" \\\n  ");
}
