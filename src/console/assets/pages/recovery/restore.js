// Picks a restore point of one archive, and shows the commands that restore it. The console does not run them.

import { fill, h, update } from "../../lib/dom.js";
import { count, dateTime, duration, list, plural, utcDateTime } from "../../lib/format.js";
import { health } from "../../lib/health.js";
import { session } from "../../lib/session.js";
import { button, codeBlock, segmented } from "../../ui/controls.js";
import { checkbox, field, input } from "../../ui/forms.js";
import { notice } from "../../ui/states.js";
import { eventList } from "./change-list.js";
import { option, pathOption, restoreCommand } from "./command.js";
import { obstacle, parsePoint, spansOf, textOf, utc } from "./points.js";
import { timeline } from "./timeline.js";

/** @typedef {import("./points.js").Archive} Archive */
/** @typedef {import("./points.js").Point} Point */
/** @typedef {{ label: string, control: HTMLInputElement, element: HTMLElement }} Setting */
/**
 * @typedef {object} Context
 * @property {URLSearchParams} query May preset `point` and `prefix`.
 * @property {() => import("./change-search.js").ChangeSearch | null | undefined} changes The summary of the history.
 * @property {() => unknown} onUndone
 */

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
 * The options of the command, besides the archive and the point.
 * @param {boolean} isEncrypted
 * @param {() => void} onChange
 * @param {string | null} presetPrefix
 */
function destinationForm(isEncrypted, onChange, presetPrefix) {
  const { status, cluster } = health.state.data ?? {};
  const member = cluster?.members.find(({ id }) => id === status?.id);
  const directory = setting("Data directory", "/var/lib/quorate-restored", "Must be empty or new.");
  const name = setting("Node name", member?.name);
  const peer = setting("Peer address", member?.peer_addr);
  const client = setting("Client URL", member?.client_url);
  const prefix = setting("Key prefix", presetPrefix ?? "");
  const into = setting("Into the cluster at", member?.client_url);
  const identity = setting("Private key file", "key.txt", "Decrypts the archive.");
  const replace = checkbox("Replace the keys that exist under the prefix");
  const fields = h("div.stack", { oninput: onChange });
  let isPrefix = presetPrefix !== null;
  const shown =
    () => [...isPrefix ? [prefix, into] : [directory, name, peer, client], ...isEncrypted ? [identity] : []];
  const arrange = () =>
    fill(fields, h("div.form-grid", shown().map(({ element }) => element)), isPrefix && replace.element);
  const modes = [{ value: "cluster", label: "As a new cluster" }, { value: "prefix", label: "One prefix only" }];
  const mode = segmented("What to restore", modes, isPrefix ? "prefix" : "cluster", (value) => {
    isPrefix = value === "prefix";
    arrange();
    onChange();
  });
  arrange();
  return {
    element: h("div.stack", h("div", mode), fields),
    missing: () => shown().filter(({ control }) => !control.value).map(({ label }) => `"${label}"`),
    lines: () => [
      ...isEncrypted ? [pathOption("identity", identity.control.value)] : [],
      ...isPrefix
        ? [
          `${option("prefix", prefix.control.value)} ${option("into", into.control.value)}` +
          (replace.input.checked ? " --replace --skip-leased" : " --only-deleted"),
        ]
        : [
          `${pathOption("data-dir", directory.control.value)} ${option("name", name.control.value)}`,
          `${option("peer-addr", peer.control.value)} ${option("client-url", client.control.value)}`,
        ],
    ],
    advice: () =>
      isPrefix
        ? (replace.input.checked
          ? "It replaces the prefix in the running cluster, except for keys that have or had a lease."
          : "It writes only the keys that the running cluster lacks, except those that had a lease.") +
          (session.enabled ? " Set QUORATE_TOKEN first." : "") +
          (into.control.value.startsWith("https:") ? " With a private CA, set QUORATE_CACERT." : "")
        : "Stop or isolate the old cluster first. With encryption at rest, set QUORATE_CONFIG or " +
          "QUORATE_ENCRYPTION_KEY_FROM as for the node. Afterwards start this node, and join the others with empty " +
          "data directories.",
  };
}

/** @param {Point} point */
function meaning(point) {
  if (point.kind === "latest") return "The end of the archive, at the time when the command runs.";
  if (point.kind === "revision") return `The state just after revision ${count(point.value)}.`;
  return `The state at ${utcDateTime(point.value)}, which is ${dateTime(point.value)}, your local time.`;
}

/** @param {Archive} archive */
function summary(archive) {
  const spans = spansOf(archive, "time");
  if (!spans.length) return "The archive records no times.";
  const [from, to] = [spans[0].from, Math.max(...spans.map((span) => span.to))];
  const [first, last] = [from, to].map((time) => utc(time).slice(0, 19).replace("T", " "));
  return [
    `${first} to ${last} UTC (${duration(to - from)})`,
    spans.length > 1 ? plural(spans.length - 1, "gap") : "no gaps",
    archive.truncated && "older parts are not shown",
  ].filter(Boolean).join(" · ");
}

/**
 * @param {string} title
 * @param {string} text
 * @param {string} command
 */
function step(title, text, command) {
  return h(
    "div.stack-s",
    { role: "group", "aria-label": title },
    h("h3", title),
    h("p.hint", text),
    codeBlock(command),
  );
}

/**
 * @param {Archive} archive Must have a restorable window, as must every archive passed to `show`.
 * @param {Context} context
 */
export function restorePanel(archive, { query, changes, onUndone }) {
  const typed = input({ class: "mono", placeholder: "2026-11-20T09:30:00Z", oninput: draw, value: query.get("point") });
  const slider = timeline(archive, choose, changes);
  const [range, verdict, commands] = [h("span.muted.small"), h("div.restore-verdict.stack-s"), h("div.stack")];
  const destination = h("div.stack.restore-destination");
  /** @type {ReturnType<typeof destinationForm> | null} Created late, when this node's addresses are known. */
  let form = null;

  /** @param {Point} point */
  function choose(point) {
    typed.value = textOf(point);
    draw();
  }

  /** @param {Point} point */
  function drawCommands(point) {
    if (!form) {
      fill(destination, (form = destinationForm(archive.encrypted, draw, query.get("prefix"))).element, commands);
    }
    const preview = "It changes nothing. The store's credentials come from the environment, or add --credentials-file.";
    const missing = form.missing();
    update(
      commands,
      step("1. Preview", preview, restoreCommand("restore plan", archive, point)),
      missing.length
        ? notice("info", "", `Fill in ${list(missing)} to get the restore command.`)
        : step("2. Restore", form.advice(), restoreCommand("restore", archive, point, form.lines())),
    );
  }

  /** @param {NonNullable<ReturnType<typeof obstacle>>} problem */
  function refusal({ reason, instead }) {
    const onclick = () => {
      choose(instead);
      typed.focus();
    };
    const use = button(`Use ${textOf(instead)}`, { small: true, onclick, key: "instead" });
    return notice("warn", "This point cannot be restored", h("div.stack-s", reason, h("div", use)));
  }

  function draw() {
    const text = typed.value.trim();
    const point = parsePoint(text);
    const problem = point && obstacle(archive, point);
    const spans = spansOf(archive, "time");
    const marked = changes()?.events.find((event) =>
      point?.kind === "revision" && event.first_revision === point.value + 1
    );
    const moment = point?.kind === "time"
      ? point.value
      : point?.kind === "latest"
      ? spans.at(-1)?.to
      : marked?.time_min_unix_ms;
    slider.element.hidden = !spans.length;
    if (spans.length) slider.show(archive, problem ? null : moment ?? null);
    update(range, summary(archive));
    const help = text
      ? h("p.hint.text-warn", 'Enter a time such as 2026-11-20T09:30:00Z, a revision, or "latest".')
      : h("p.hint", "Pick a moment on the timeline, or type it, to get the restore command.");
    update(
      verdict,
      problem ? refusal(problem) : point ? h("p.hint", meaning(point)) : help,
      marked && eventList("The next change", [marked], onUndone),
    );
    destination.hidden = !point || problem !== null;
    if (point && !problem) drawCommands(point);
  }

  verdict.role = "status";
  const latest = button("Latest", { onclick: () => choose({ kind: "latest" }) });
  return {
    element: h(
      "div.stack.restore",
      h("div.spread", h("h3", "Restorable window"), range),
      slider.element,
      h("div.stack-s", h("div.restore-point", field("Time (UTC) or revision", typed), latest), verdict),
      destination,
    ),
    /** @param {Archive} current */
    show(current) {
      archive = current;
      draw();
    },
  };
}
