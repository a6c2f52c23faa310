// Builds the commands that restore an archive, for a POSIX shell.

import { shellQuote } from "../../lib/format.js";
import { textOf } from "./points.js";

/** @typedef {import("./points.js").Archive} Archive */
/** @typedef {import("./points.js").Point} Point */

/** The name of the archive's private key in root's home directory, as in the runbook. */
const KEY_FILE = "backup.key";

/**
 * @param {string} name
 * @param {string} value
 */
export function option(name, value) {
  // A separate word that begins with "-" would be read as another option.
  return `--${name}${value.startsWith("-") ? "=" : " "}${shellQuote(value)}`;
}

/**
 * Quotes a path, but leaves a leading `~/` unquoted so that the shell expands it.
 * @param {string} path
 */
const pathWord = (path) => /^~\/./.test(path) ? `~/${shellQuote(path.slice(2))}` : shellQuote(path);

/**
 * Like {@link option}, for a path.
 * @param {string} name
 * @param {string} path
 */
export function pathOption(name, path) {
  return path.startsWith("-") ? option(name, path) : `--${name} ${pathWord(path)}`;
}

/**
 * @param {Archive} archive
 * @param {Point} point
 */
function pointOptions(archive, point) {
  const target = point.kind === "latest" ? [] : [option(`to-${point.kind}`, textOf(point))];
  // Always name the cluster: a repository also holds the archives of clusters that were restored from it.
  return [option("cluster", archive.cluster), ...target].join(" ");
}

/**
 * Copies the archive's private key to the node on which {@link recoverCommand} runs.
 * @param {string} path
 * @param {string} host
 */
export function copyKeyCommand(path, host) {
  // scp would read these as an option or as another host.
  const source = /^-|^[^/]*:/.test(path) ? `./${path}` : path;
  const name = path.split("/").at(-1) === KEY_FILE ? "" : KEY_FILE;
  return `scp -p ${pathWord(source)} ${shellQuote(`root@${host}:${name}`)}`;
}

/**
 * @param {Archive} archive
 * @param {Point} point
 * @param {string[]} options Further options, already quoted.
 */
export function recoverCommand(archive, point, options) {
  const identity = archive.encrypted ? [`--identity ~/${KEY_FILE}`] : [];
  return `${["quorate node recover", ...identity, ...options].join(" ")} \\\n  ${pointOptions(archive, point)}`;
}

/**
 * @param {"restore" | "restore plan"} verb
 * @param {Archive} archive
 * @param {Point} point
 * @param {string[]} [lines] Further options, already quoted.
 */
export function restoreCommand(verb, archive, point, lines = []) {
  return [
    `quorate ${verb} ${option("from", archive.url)}`,
    pointOptions(archive, point),
    ...Object.entries(archive.store_options).map(([name, value]) => option("store-option", `${name}=${value}`)),
    ...lines,
  ].join(" \\\n  ");
}
