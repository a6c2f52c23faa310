// Splits lines of JSON and YAML into tokens for colouring. The tokens of a line always add up to that line.

/** @typedef {"plain" | "name" | "string" | "number" | "literal" | "comment" | "punctuation"} TokenKind */
/** @typedef {[TokenKind, string]} Token */

/** Longer lines are not highlighted, to limit regex time and the number of DOM elements. */
const LINE_CHARS_MAX = { json: 32 * 1024, yaml: 2000 };

const JSON_TOKEN = /("(?:[^"\\]|\\.)*"?)(\s*:)?|(-?\d[\d.eE+-]*)|(true|false|null)|([[\]{},:]+)/g;
const YAML_NAME = /^("(?:[^"\\]|\\.)*"|'[^']*'|[^\s#"'[{][^#]*?):(?=\s|$)/;
const YAML_VALUE = /^(\s*)("(?:[^"\\]|\\.)*"|'(?:[^']|'')*')?/;

/** @param {string} line */
function jsonTokens(line) {
  /** @type {Token[]} */
  const tokens = [];
  let at = 0;
  for (const match of line.matchAll(JSON_TOKEN)) {
    const [all, string, colon, number, literal] = match;
    tokens.push(["plain", line.slice(at, match.index)]);
    if (string) tokens.push([colon ? "name" : "string", string], ["punctuation", colon ?? ""]);
    else tokens.push([number ? "number" : literal ? "literal" : "punctuation", all]);
    at = match.index + all.length;
  }
  tokens.push(["plain", line.slice(at)]);
  return tokens;
}

/**
 * @param {string} scalar
 * @returns {TokenKind}
 */
function yamlKind(scalar) {
  if (/^[-+]?(\d[\d_]*(\.\d*)?([eE][-+]?\d+)?|0x[\da-fA-F]+)$/.test(scalar)) return "number";
  if (/^(true|false|null|~|[&*]\S+)$/i.test(scalar)) return "literal";
  return /^([|>][-+\d]*|---|\.\.\.)$/.test(scalar) ? "punctuation" : "string";
}

/**
 * @param {string} line
 * @returns {Token[]}
 */
function yamlTokens(line) {
  const lead = /^\s*(?:-(?:\s+|$))*/.exec(line)?.[0] ?? "";
  const name = YAML_NAME.exec(line.slice(lead.length))?.[1] ?? "";
  const value = line.slice(lead.length + (name ? name.length + 1 : 0));
  const [taken = "", space = "", quoted = ""] = YAML_VALUE.exec(value) ?? [];
  const rest = value.slice(taken.length);
  const commentAt = rest.search(/(^|\s)#/);
  const scalar = commentAt < 0 ? rest : rest.slice(0, commentAt);
  return [
    ["punctuation", lead],
    ["name", name],
    ["punctuation", name ? ":" : ""],
    ["plain", space],
    ["string", quoted],
    [yamlKind(scalar.trim()), scalar],
    ["comment", rest.slice(scalar.length)],
  ];
}

/**
 * Returns a tokenizer for one value. Call it on the lines in order, because it tracks YAML block scalars.
 * @param {import("./formats.js").Format} format
 * @returns {(line: string) => Token[]}
 */
export function highlighter(format) {
  /** The column of the name that opened the current YAML block scalar. */
  let blockColumn = Infinity;
  /** @type {(line: string) => Token[]} */
  const tokensOf = (line) => {
    if ((format !== "json" && format !== "yaml") || line.length > LINE_CHARS_MAX[format]) return [["plain", line]];
    if (format === "json") return jsonTokens(line);
    const column = line.search(/\S/);
    if (column < 0 || column > blockColumn) return [["string", line]];
    const tokens = yamlTokens(line);
    const opensBlock = /^[|>][-+\d]*$/.test(tokens[5][1].trim());
    blockColumn = !opensBlock ? Infinity : tokens[1][1] ? tokens[0][1].length : column;
    return tokens;
  };
  return (line) => tokensOf(line).filter(([, text]) => text !== "");
}
