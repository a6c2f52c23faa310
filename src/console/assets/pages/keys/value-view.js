// Shows a value as text, JSON, YAML, hex or Kubernetes fields. A large value is paginated to limit the DOM's size.

import { show, toBytes, toText } from "../../lib/bytes.js";
import { fill, h } from "../../lib/dom.js";
import { button, copyButton, segmented } from "../../ui/controls.js";
import { checkbox } from "../../ui/forms.js";
import { lineEnds } from "./draft.js";
import { detectFormat, hasBom, hexRows, indentJson, splitParts } from "./formats.js";
import { highlighter } from "./highlight.js";
import { kubernetesSummary } from "./kubernetes-view.js";
import { fieldTreeOf } from "./kubernetes.js";
import { download, pager } from "./parts.js";

/** @typedef {import("./formats.js").Format} Format */
/** @typedef {{ format?: Format | "fields", isAsStored?: boolean }} Choices Options kept when the value changes. */

const PART_BYTES = 32 * 1024;
const PART_LINES = 1000;
const HEX_PART_BYTES = 4096;
/** A token with this many runs of invisible characters gets plain escapes, without a DOM element for each run. */
const MARKS_MAX = 20;

const FORMATS = /** @type {const} */ ([
  { value: "text", label: "Text" },
  { value: "json", label: "JSON" },
  { value: "yaml", label: "YAML" },
  { value: "hex", label: "Hex" },
]);
const PROTOBUF_FORMATS = /** @type {const} */ ([{ value: "fields", label: "Fields" }, { value: "hex", label: "Hex" }]);

/** Control characters and those that hide or reorder text. Joiners are left alone, because scripts and emoji need them. */
const INVISIBLE = /((?:(?![\t\u200c\u200d])[\p{Cc}\p{Cf}\p{Zl}\p{Zp}])+)/u;
const lossy = new TextDecoder("utf-8", { ignoreBOM: true });

/**
 * Replaces invisible characters with highlighted `\xNN` escapes.
 * @param {string} text
 */
export function visible(text) {
  const pieces = text.split(INVISIBLE).map((piece, at) => at % 2 ? show(piece) : piece);
  if (pieces.length > 2 * MARKS_MAX) return pieces.join("");
  return pieces.map((piece, at) => at % 2 ? h("span.escape", piece) : piece);
}

/**
 * @param {Uint8Array} bytes
 * @param {Format} format
 * @param {boolean} hidesCr Whether every line ends with CRLF, which the toolbar then says.
 */
function textBody(bytes, format, hidesCr) {
  const parts = splitParts(bytes, PART_BYTES, PART_LINES);
  const code = h("div.code", { tabindex: 0, role: "region", "aria-label": "Value" });
  const steps = pager(parts.length, (part) => {
    const { start, end, line } = parts[part];
    const tokensOf = highlighter(format);
    const lines = lossy.decode(bytes.subarray(start, end)).split(hidesCr ? /\r?\n/ : "\n");
    if (lines.length > 1 && lines.at(-1) === "") lines.pop();
    code.style.setProperty("--digits", String(String(line + lines.length).length));
    fill(
      code,
      lines.map((text, at) => {
        const tokens = tokensOf(text).map(([kind, token]) =>
          kind === "plain" ? visible(token) : h("span", { class: `token-${kind}` }, visible(token))
        );
        return h("div.code-line", { "data-line": line + at }, h("span", tokens.length ? tokens : h("br")));
      }),
    );
    code.scrollTop = 0;
  });
  return [code, steps];
}

/** @param {Uint8Array} bytes */
function hexBody(bytes) {
  const code = h("div.code.hex", { tabindex: 0, role: "region", "aria-label": "Value" });
  const steps = pager(Math.ceil(bytes.length / HEX_PART_BYTES), (part) => {
    const start = part * HEX_PART_BYTES;
    const width = matchMedia("(max-width: 720px)").matches ? 8 : 16;
    code.style.setProperty("--width", String(width));
    fill(
      code,
      hexRows(bytes.subarray(start, start + HEX_PART_BYTES), width).map(({ offset, hex, text }) => {
        const line = (start + offset).toString(16).padStart(6, "0");
        return h("div.code-line", { "data-line": line }, h("span.hex-bytes", hex), h("span.muted", text));
      }),
    );
    code.scrollTop = 0;
  });
  return [code, steps];
}

/**
 * @param {string} key
 * @param {Uint8Array} bytes
 * @param {Choices} [choices]
 */
export function valueView(key, bytes, choices = {}) {
  const text = toText(bytes);
  const ends = text === null ? "LF" : lineEnds(text);
  const tree = fieldTreeOf(bytes);
  const detected = tree ? "fields" : detectFormat(bytes, key);
  const formats = tree ? PROTOBUF_FORMATS : FORMATS;
  const chosen = () => formats.find(({ value }) => value === choices.format)?.value ?? detected;
  const [body, notes] = [h("div"), h("span.muted.small.pane-notes")];
  const indent = checkbox("Indent", { checked: !choices.isAsStored });

  function draw() {
    const format = chosen();
    const unmarked = bytes.subarray(hasBom(bytes) ? 3 : 0);
    const indented = format === "json" && !choices.isAsStored ? indentJson(unmarked) : unmarked;
    indent.element.hidden = format !== "json" || !indented;
    if (format === "fields") {
      fill(notes, tree?.isPartial ? "Partly decoded: malformed, too large or too deep" : "Kubernetes protobuf");
      return fill(body, textBody(toBytes(tree?.text ?? ""), "yaml", false));
    }
    const remarks = [
      text === null && "Not UTF-8",
      text !== null && hasBom(bytes) && "Byte order mark",
      ends !== "LF" && format !== "hex" && (ends === "CRLF" ? "CRLF line ends" : "Mixed line ends"),
      !indented && (detected === "json" ? "Too deep to indent" : "Not valid JSON"),
    ];
    fill(notes, remarks.filter(Boolean).join(" · "));
    if (bytes.length === 0) fill(body, h("p.state.muted", "The value is empty."));
    else fill(body, format === "hex" ? hexBody(bytes) : textBody(indented ?? unmarked, format, ends === "CRLF"));
  }

  indent.input.addEventListener("change", () => {
    choices.isAsStored = !indent.input.checked;
    draw();
  });
  draw();
  const toolbar = h(
    "div.pane-bar.row",
    segmented("Format", formats, chosen(), (format) => {
      choices.format = format;
      draw();
    }),
    indent.element,
    notes,
    h("span.grow"),
    tree ? copyButton(tree.text, "Copy the fields") : text !== null && copyButton(text, "Copy the value"),
    button("Download", {
      icon: "download",
      iconOnly: true,
      small: true,
      kind: "ghost",
      onclick: () => download(key, bytes),
    }),
  );
  return h("div.pane", toolbar, kubernetesSummary(bytes), body);
}
