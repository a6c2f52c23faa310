// Shows a section of docs/runbooks.md, which the node serves with the console.

import { request } from "../../lib/api.js";
import { fill, h } from "../../lib/dom.js";
import { button } from "../../ui/controls.js";
import { openDialog } from "../../ui/dialog.js";
import { blocksOf, renderBlock } from "../../ui/markdown.js";
import { errorState, loading } from "../../ui/states.js";

/** @type {string[]} */
let blocks = [];

/** @param {string} block */
const levelOf = (block) => /^#+(?= )/.exec(block)?.[0].length ?? Infinity;
/** @param {string} block */
const titleOf = (block) => block.replace(/^#+ /, "");
/** @param {string} title */
const anchorOf = (title) => `#${title.toLowerCase().replace(/[^\w -]/g, "").replaceAll(" ", "-")}`;
/** @param {string} anchor */
const indexOf = (anchor) => blocks.findIndex((block) => block.startsWith("#") && anchorOf(titleOf(block)) === anchor);

/** Loads the runbooks once. */
export async function loadRunbooks() {
  if (blocks.length) return;
  const { bytes } = await request("GET", "runbooks.md", { authorization: null });
  blocks = blocksOf(new TextDecoder().decode(bytes));
}

/** @type {import("../../ui/markdown.js").LinkRenderer} */
function link(label, target) {
  const heading = blocks[indexOf(target)];
  // The other pages of the manual are not in the binary.
  if (!heading) return [label, h("span.muted", ` (${target.includes("://") ? "" : "docs/"}${target.split("#")[0]})`)];
  return h("button.runbook-link", { type: "button", onclick: () => openRunbook(titleOf(heading)) }, label);
}

/** @param {string} title */
function section(title) {
  const start = indexOf(anchorOf(title));
  if (start < 0) throw new Error(`docs/runbooks.md has no section "${title}". Reload the page.`);
  const end = blocks.findIndex((block, at) => at > start && levelOf(block) <= levelOf(blocks[start]));
  const introduction = blocks.slice(1, blocks.findIndex((block) => block.startsWith("|")));
  return [
    blocks.slice(start + 1, end < 0 ? undefined : end).map((block) => renderBlock(block, link)),
    h(
      "details",
      h("summary.muted", "What the commands assume"),
      h("div.stack-s", introduction.map((block) => renderBlock(block, link))),
    ),
  ];
}

/** @param {string} title */
export function openRunbook(title) {
  const body = h("div.stack.runbook", { tabindex: -1, autofocus: true }, loading());
  /** @returns {Promise<void>} */
  const draw = () =>
    loadRunbooks().then(() => fill(body, section(title))).catch((error) => fill(body, errorState(error, draw)));
  openDialog({ title: `Runbook: ${title}`, wide: true, body });
  return draw();
}

/** @param {string} title */
export function runbookButton(title) {
  return button("Runbook", {
    icon: "file",
    small: true,
    title,
    key: `runbook/${title}`,
    onclick: () => openRunbook(title),
  });
}
