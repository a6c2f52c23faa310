// The form that chooses what to restore, and the steps for each choice. Those for a cluster match docs/runbooks.md.

import { fill, h } from "../../lib/dom.js";
import { health } from "../../lib/health.js";
import { session } from "../../lib/session.js";
import { segmented } from "../../ui/controls.js";
import { checkbox, field, input } from "../../ui/forms.js";
import { copyKeyCommand, option, pathOption, recoverCommand, restoreCommand } from "./command.js";

/** @typedef {import("./points.js").Archive} Archive */
/** @typedef {import("./points.js").Point} Point */
/** @typedef {{ label: string, control: HTMLInputElement, element: HTMLElement }} Setting */
/** @typedef {{ name: string, text: string, command: string }} Step */
/** @typedef {{ label: string, settings: Setting[], steps: (archive: Archive, point: Point) => Step[] }} Mode */

/**
 * @param {string} label
 * @param {string | undefined} value
 * @param {string} [hint]
 * @returns {Setting}
 */
function setting(label, value, hint) {
  const control = input({ value, class: "mono" });
  return { label, control, element: field(label, control, hint) };
}

/**
 * @param {Archive} archive
 * @param {Point} point
 * @returns {Step[]}
 */
function clusterSteps(archive, point) {
  const cluster = health.state.data?.cluster;
  // The option is harmless without a witness, so it is also given while the members are unknown.
  const fences = !cluster || Boolean(cluster.witness);
  return [
    {
      name: "Recover",
      text: "As root on one node. It replaces the running cluster, and moves the node's old data aside." +
        (fences ? " It fences the witness, so that the old cluster's other site cannot serve alone." : ""),
      command: recoverCommand(archive, point, fences ? ["--fence-witness"] : []),
    },
    {
      name: "Rejoin",
      text: "As root on each other node. Until then, a majority of the old members can still serve the old data.",
      command: "quorate node rejoin",
    },
    { name: "Check", text: "With the endpoints of all nodes.", command: "quorate status\nquorate doctor" },
  ];
}

/**
 * @param {Archive} archive
 * @param {Point} point
 * @param {string} directory
 * @returns {Step}
 */
function rehearsalStep(archive, point, directory) {
  return {
    name: "Rehearse",
    text: "As root on one node. It restores a copy to look at, and leaves the running cluster as it is.",
    command: recoverCommand(archive, point, [pathOption("rehearse", directory)]),
  };
}

/**
 * @param {Archive} archive
 * @param {Point} point
 * @param {{ prefix: string, into: string, identity: string, replaces: boolean }} choice
 * @returns {Step}
 */
function prefixStep(archive, point, { prefix, into, identity, replaces }) {
  const effect = replaces
    ? "It replaces the prefix in the running cluster, except for keys that have or had a lease."
    : "It writes only the keys that the running cluster lacks, except those that had a lease.";
  const lines = [
    ...archive.encrypted ? [pathOption("identity", identity)] : [],
    `${option("prefix", prefix)} ${option("into", into)} ${replaces ? "--replace --skip-leased" : "--only-deleted"}`,
  ];
  return {
    name: "Restore",
    text: effect + (session.enabled ? " Set QUORATE_TOKEN first." : "") +
      (into.startsWith("https:") ? " With a private CA, set QUORATE_CACERT." : ""),
    command: restoreCommand("restore", archive, point, lines),
  };
}

/**
 * @param {boolean} isEncrypted
 * @param {() => void} onChange
 * @param {string | null} presetPrefix
 */
export function destinationForm(isEncrypted, onChange, presetPrefix) {
  const { status, cluster } = health.state.data ?? {};
  const member = cluster?.members.find(({ id }) => id === status?.id);
  const host = setting("Node's host", member?.peer_addr.replace(/:\d+$/, ""), "The key is copied there.");
  const directory = setting("Directory of the copy", "/var/lib/quorate-copy", "Must be empty or new.");
  const prefix = setting("Key prefix", presetPrefix ?? "");
  const into = setting("Into the cluster at", member?.client_url);
  const identity = setting("Private key file", "prod/operator/backup.key", "Decrypts the archive.");
  const replace = checkbox("Replace the keys that exist under the prefix");
  const keySettings = isEncrypted ? [identity, host] : [];
  const keySteps = () => {
    const command = copyKeyCommand(identity.control.value, host.control.value);
    return isEncrypted ? [{ name: "Copy the key", text: "On the machine that has the key.", command }] : [];
  };
  const prefixChoice = () => ({
    prefix: prefix.control.value,
    into: into.control.value,
    identity: identity.control.value,
    replaces: replace.input.checked,
  });
  /** @type {Record<string, Mode>} */
  const modes = {
    cluster: {
      label: "Whole cluster",
      settings: keySettings,
      steps: (archive, point) => [...keySteps(), ...clusterSteps(archive, point)],
    },
    copy: {
      label: "A copy",
      settings: [directory, ...keySettings],
      steps: (archive, point) => [...keySteps(), rehearsalStep(archive, point, directory.control.value)],
    },
    prefix: {
      label: "One prefix only",
      settings: [prefix, into, ...isEncrypted ? [identity] : []],
      steps: (archive, point) => [prefixStep(archive, point, prefixChoice())],
    },
  };
  let chosen = presetPrefix === null ? "cluster" : "prefix";
  const fields = h("div.stack", { oninput: onChange });
  const arrange = () => {
    const elements = modes[chosen].settings.map(({ element }) => element);
    fields.hidden = !elements.length;
    fill(fields, h("div.form-grid", elements), chosen === "prefix" && replace.element);
  };
  const choices = Object.entries(modes).map(([value, { label }]) => ({ value, label }));
  const choice = segmented("What to restore", choices, chosen, (value) => {
    chosen = value;
    arrange();
    onChange();
  });
  arrange();
  return {
    element: h("div.stack", h("div", choice), fields),
    missing: () => modes[chosen].settings.filter(({ control }) => !control.value).map(({ label }) => `"${label}"`),
    /** @type {Mode["steps"]} */
    steps: (archive, point) => modes[chosen].steps(archive, point),
  };
}
