// Colours the text of a text area. The text area turns transparent, and a coloured copy of its text lies behind it.
// Selection, undo, input methods and screen readers therefore work as in any text area.

import { h } from "../../lib/dom.js";
import { highlighter } from "./highlight.js";

/** Beyond any of these, the text stays plain, so that typing stays quick. */
const CHARS_MAX = 256 * 1024;
const LINES_MAX = 6000;
const TOKENS_MAX = 40_000;

/** @param {import("./highlight.js").Token[]} tokens */
function lineElement(tokens) {
  if (tokens.length === 0) return h("div", h("br"));
  return h("div", tokens.map(([kind, text]) => kind === "plain" ? text : h("span", { class: `token-${kind}` }, text)));
}

export class HighlightedArea {
  #copy = h("div.area-copy", { inert: true, "aria-hidden": true });
  /** @type {string[]} The tokens of each drawn line, serialized. */
  #drawn = [];

  /** @param {HTMLTextAreaElement} area */
  constructor(area) {
    this.area = area;
    this.element = h("div.highlighted-area", this.#copy, area);
    area.addEventListener("scroll", () => this.#align());
  }

  #align() {
    this.#copy.scrollTo(this.area.scrollLeft, this.area.scrollTop);
  }

  /** @param {import("./syntax.js").Syntax | null} syntax */
  #tokenize(syntax) {
    const text = this.area.value;
    if (!syntax || text.length > CHARS_MAX) return [];
    const lines = text.split("\n");
    const tokens = lines.length > LINES_MAX ? [] : lines.map(highlighter(syntax));
    return tokens.reduce((sum, line) => sum + line.length, 0) > TOKENS_MAX ? [] : tokens;
  }

  /**
   * Replaces only the lines that have changed.
   * @param {import("./syntax.js").Syntax | null} syntax
   */
  draw(syntax) {
    const lines = this.#tokenize(syntax);
    const [old, wanted] = [this.#drawn, lines.map((tokens) => tokens.join("\n"))];
    const common = Math.min(old.length, wanted.length);
    let [head, tail] = [0, 0];
    while (head < common && old[head] === wanted[head]) head++;
    while (head + tail < common && old.at(-1 - tail) === wanted.at(-1 - tail)) tail++;
    const elements = [...this.#copy.children];
    for (const stale of elements.slice(head, old.length - tail)) stale.remove();
    const fresh = lines.slice(head, lines.length - tail).map(lineElement);
    if (head > 0) elements[head - 1].after(...fresh);
    else this.#copy.prepend(...fresh);
    this.#drawn = wanted;
    this.#align();
  }
}
