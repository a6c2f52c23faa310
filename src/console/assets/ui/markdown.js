// Renders the Markdown that the runbooks use: headings, paragraphs, flat lists, tables and code blocks.

import { h } from "../lib/dom.js";
import { codeBlock } from "./controls.js";
import { table } from "./layout.js";

/** @typedef {import("../lib/dom.js").Child} Child */
/** @typedef {(label: Child, target: string) => Child} LinkRenderer */

const ITEM = /^(?:-|\d+\.) /m;

/**
 * Splits a page at its blank lines, except those in code blocks.
 * @param {string} text
 */
export function blocksOf(text) {
  return [...text.replaceAll("\r\n", "\n").matchAll(/^```[^]*?^```|(?:^(?!```).+\n?)+/gm)].map(([block]) =>
    block.trim()
  );
}

/**
 * @param {string} text
 * @param {LinkRenderer} link
 * @returns {Child}
 */
function inline(text, link) {
  return text.replace(/\s+/g, " ").split(/(`[^`]+`|\*\*.+?\*\*|\[[^\]]+\]\([^)]+\))/).map((part, index) => {
    if (index % 2 === 0) return part;
    if (part.startsWith("`")) return h("code", part.slice(1, -1));
    if (part.startsWith("*")) return h("strong", inline(part.slice(2, -2), link));
    const [label, target] = part.slice(1, -1).split("](");
    return link(inline(label, link), target);
  });
}

/**
 * @param {string} block
 * @param {LinkRenderer} link
 */
export function renderBlock(block, link) {
  const lines = block.split("\n");
  if (block.startsWith("```")) return codeBlock(lines.slice(1, -1).join("\n"));
  if (block.startsWith("#")) return h("h3", inline(block.replace(/^#+ /, ""), link));
  if (block.startsWith("|")) {
    const [titles, , ...rows] = lines.map((line) =>
      line.split(/(?<!\\)\|/).slice(1, -1).map((cell) => cell.trim().replaceAll("\\|", "|"))
    );
    const columns = titles.map((title, at) => ({
      title: title.replaceAll("`", ""),
      cell: (/** @type {string[]} */ row) => inline(row[at] ?? "", link),
    }));
    return table({ label: titles.join(", "), columns, rows });
  }
  if (!ITEM.test(lines[0])) return h("p", inline(block, link));
  const items = block.split(ITEM).slice(1).map((item) => h("li", inline(item, link)));
  return block.startsWith("-") ? h("ul", items) : h("ol", { start: parseInt(block) }, items);
}
