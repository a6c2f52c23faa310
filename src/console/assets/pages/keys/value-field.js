// The text area of the editor, with its modes, and with parts for a large value.

import { toText } from "../../lib/bytes.js";
import { fill, h } from "../../lib/dom.js";
import { messageOf } from "../../lib/errors.js";
import { size } from "../../lib/format.js";
import { session } from "../../lib/session.js";
import { button, segmented } from "../../ui/controls.js";
import { textarea } from "../../ui/forms.js";
import { Draft, isPlainText } from "./draft.js";
import { indentJson, jsonError } from "./formats.js";
import { HighlightedArea } from "./highlighted-area.js";
import { download, pager } from "./parts.js";
import { guessSyntax, syntaxOfName, syntaxOfValue } from "./syntax.js";

/** @typedef {import("./draft.js").Mode} Mode */

const MODES = /** @type {const} */ ([
  { value: "text", label: "Text" },
  { value: "escaped", label: "Escaped" },
  { value: "hex", label: "Hex" },
]);

export class ValueField {
  element = h("div.pane");
  #area = textarea({ "aria-label": "Value", class: "value-area" });
  #highlighted = new HighlightedArea(this.#area);
  #status = h("span.muted.small.pane-notes");
  #problem = h("p.pane-problem.text-bad.small", { role: "alert" });
  #part = 0;
  /** Whether the text area holds something that is not in the draft, because it is invalid. */
  isInvalid = false;

  /**
   * @param {Uint8Array} bytes
   * @param {{ fileName: () => string, onInput: () => void }} handlers
   */
  constructor(bytes, handlers) {
    this.handlers = handlers;
    this.draft = new Draft(bytes);
    this.storedSyntax = syntaxOfValue(bytes);
    this.#area.addEventListener("input", () => this.#read());
    this.#draw();
  }

  focus() {
    this.#area.setSelectionRange(0, 0);
    this.#area.focus({ preventScroll: true });
  }

  /**
   * Replaces the whole draft.
   * @param {Uint8Array} bytes
   * @param {Mode} [mode]
   */
  load(bytes, mode) {
    const hadFocus = this.element.contains(document.activeElement);
    this.draft = new Draft(bytes, mode);
    this.isInvalid = false;
    this.#draw();
    if (hadFocus) this.focus();
    this.handlers.onInput();
  }

  /** @param {boolean} isLocked */
  lock(isLocked) {
    this.#area.readOnly = isLocked;
  }

  highlight() {
    const syntax = syntaxOfName(this.handlers.fileName()) ?? this.storedSyntax ?? guessSyntax(this.draft.parts[0]);
    this.#highlighted.draw(this.draft.mode === "hex" ? null : syntax);
  }

  #read() {
    try {
      this.draft.setText(this.#part, this.#area.value);
      this.isInvalid = false;
      fill(this.#problem);
    } catch (error) {
      this.isInvalid = true;
      fill(this.#problem, messageOf(error));
    }
    this.highlight();
    this.#describe();
    this.handlers.onInput();
  }

  #describe() {
    const { mode, hasBom, hasCrlf } = this.draft;
    const remarks = [
      size(this.draft.size),
      hasCrlf && "keeps CRLF line ends",
      hasBom && "keeps the byte order mark",
      mode === "escaped" && "\\xNN is a byte, \\\\ a backslash",
    ];
    fill(this.#status, remarks.filter(Boolean).join(" · "));
  }

  /** @param {Mode} mode */
  #switchMode(mode) {
    const bytes = this.draft.bytes();
    if (!this.isInvalid && (mode !== "text" || isPlainText(bytes))) return this.load(bytes, mode);
    this.element.querySelector(".segmented")?.replaceWith(this.#modes());
    this.#area.focus();
    if (this.isInvalid) return;
    fill(this.#problem, "Plain text would change this value: it has mixed line ends, or bytes that are not text.");
  }

  #modes() {
    return segmented("Edit as", MODES, this.draft.mode, (mode) => this.#switchMode(mode));
  }

  #indent() {
    const { hasBom, hasCrlf } = this.draft;
    const bytes = this.draft.bytes().subarray(hasBom ? 3 : 0);
    const indented = indentJson(bytes);
    if (!indented) {
      return fill(this.#problem, `Not indented: ${jsonError(toText(bytes) ?? "") ?? "it is nested too deeply"}`);
    }
    const text = `${toText(indented)}${bytes.at(-1) === 10 ? "\n" : ""}`;
    this.load(new TextEncoder().encode(`${hasBom ? "\ufeff" : ""}${hasCrlf ? text.replaceAll("\n", "\r\n") : text}`));
  }

  #upload() {
    const chooser = h("input", { type: "file" });
    chooser.addEventListener("change", async () => {
      const file = chooser.files?.[0];
      if (!file) return;
      const limit = session.valueBytesMax;
      try {
        if (limit && file.size > limit) throw new Error(`It has ${size(file.size)}; a value may have ${size(limit)}.`);
        this.load(new Uint8Array(await file.arrayBuffer()));
      } catch (error) {
        fill(this.#problem, `${file.name} was not loaded. ${messageOf(error)}`);
      }
    });
    chooser.click();
  }

  #draw() {
    const steps = pager(this.draft.parts.length, (part) => {
      if (this.isInvalid) return false;
      this.#part = part;
      this.#area.value = this.draft.text(part);
      this.highlight();
      return true;
    });
    const save = () => download(this.handlers.fileName(), this.draft.bytes());
    const isJson = this.draft.mode === "text" && /^\s*[[{]/.test(this.#area.value);
    const bar = h(
      "div.pane-bar.row",
      this.#modes(),
      this.#status,
      h("span.grow"),
      isJson && button("Indent", { small: true, kind: "ghost", onclick: () => this.#indent() }),
      button("Load a file", { small: true, kind: "ghost", onclick: () => this.#upload() }),
      button("Download the draft", { icon: "download", iconOnly: true, small: true, kind: "ghost", onclick: save }),
    );
    fill(this.#problem);
    this.#describe();
    fill(this.element, bar, this.#highlighted.element, this.#problem, steps);
  }
}
