"""Properties of the Keys page's diff, merge, formats and drafts, on pseudo-random input with a fixed seed."""

from ..browser import Console
from ..registry import scenario

PRELUDE = r"""
const [diff, formats, { Draft }, { highlighter }, { pack, unpack, showKey, parseKey }] = await Promise.all(
    ["diff", "formats", "draft", "highlight", "bytestring"].map((name) => import(`./pages/keys/${name}.js`)));
let state = 1;
const below = (limit) => (state = state * 48271 % 2147483647) % limit;
const some = (choices, most) => Array.from({ length: below(most + 1) }, () => choices[below(choices.length)]);
const check = (holds, ...input) => { if (!holds) throw new Error(JSON.stringify(input).slice(0, 500)); };
const patched = (left, right, edits) => {
    let [text, at] = ["", 0];
    for (const edit of edits) {
        text += left.slice(at, edit.a).join("") + right.slice(edit.b, edit.bEnd).join("");
        at = edit.aEnd;
    }
    return text + left.slice(at).join("");
};
const cost = (edits) => edits.reduce((sum, edit) => sum + edit.aEnd - edit.a + edit.bEnd - edit.b, 0);
"""

DIFFS = r"""
for (let round = 0; round < 3000; round++) {
    const [left, right] = [some([..."abc"], 12), some([..."abc"], 12)];
    const { edits } = diff.diffLines(left, right);
    let common = Array(right.length + 1).fill(0);
    for (const line of left) {
        const next = [0];
        right.forEach((other, at) => next.push(line === other ? common[at] + 1 : Math.max(common[at + 1], next[at])));
        common = next;
    }
    check(patched(left, right, edits) === right.join(""), left, right);
    check(cost(edits) === left.length + right.length - 2 * common.at(-1), "not shortest", left, right);
    const rows = diff.diffRows(edits, left.length);
    check(rows.slice(0, Infinity).every((row) => row.kind !== "same" || left[row.a] === right[row.b]), left, right);
    check(rows.slice(0, Infinity).length === rows.length, left, right);
}
const numbered = Array.from({ length: 50_000 }, (_, at) => `${at}\n`);
const thinned = numbered.map((line, at) => at % 10 ? line : "changed\n");
check(cost(diff.diffLines(numbered, thinned).edits) === 10_000, "unique lines anchor a long diff");
const [left, right] = [0, 1].map(() => Array.from({ length: 500_000 }, () => "ab"[below(2)]));
const coarse = diff.diffLines(left, right);
check(coarse.isCoarse && patched(left, right, coarse.edits) === right.join(""), "a diff beyond the budget");
for (const [base, theirs, mine, merged] of [
    ["a\nb\n", "A\nb\n", "a\nB\n", "A\nB\n"],
    ["a\r\nb\r\nc", "b\r\nc", "a\r\nb\r\nC", "b\r\nC"],
    ["a\nb\nc\n", "A\nb\nc\n", "A\nb\nC\n", "A\nb\nC\n"],
    ["a\n", "x\n", "y\n", null],
    ["p\na\na\n", "p\na\n", "q\na\n", null],
    ["k\na\nz\n", "k\na\na\nz\n", "X\na\na\nz\n", null],
    ["a\n", "a\nx\n", "a\ny\n", null],
    ["a\nb\n", "a\n", "a\nB\n", null],
]) check(diff.merge(base, theirs, mine) === merged, base, theirs, mine);
"""

BYTES = r"""
const pieces = ["a", " ", "\r\n", "\n", "\r", "\t", "\\", "x41", "\0", "\xff", "\xc3\xa9", "\xef\xbb\xbf", "\xe2\x80\xae"];
const large = ["\xf0\x9f\x98\x80".repeat(70_000), `${"a".repeat(128 * 1024 - 1)}\r\nb`, "a\r\n".repeat(20_000)];
for (const stored of [...large, ...Array.from({ length: 2000 }, () => some(pieces, 8).join(""))]) {
    check(parseKey(showKey(stored.slice(0, 4096))) === stored.slice(0, 4096), stored);
    for (const mode of ["text", "escaped", "hex"]) {
        const [draft, area] = [new Draft(unpack(stored), mode), document.createElement("textarea")];
        draft.parts.forEach((_, part) => {
            area.value = draft.text(part);
            draft.setText(part, area.value);
        });
        check(pack(draft.bytes()) === stored, mode, stored);
    }
}
const indented = (text) => pack(formats.indentJson(unpack(text)));
const nested = { a: [], b: {}, c: [1, { 'd\\"': "x, [y]: \\" }], e: null };
check(indented(JSON.stringify(nested)) === JSON.stringify(nested, null, 2), nested);
check(indented("[1.0,1E400,9007199254740993]") === "[\n  1.0,\n  1E400,\n  9007199254740993\n]", "numbers");
check(formats.indentJson(unpack("[".repeat(100_000) + "]".repeat(100_000))) === null, "deep nesting");
for (const [text, format] of [["{}", "json"], ["{", "text"], ["a: 1\nb:\n  - c", "yaml"], ["Note: a", "text"], ["\xff", "hex"]]) {
    check(formats.detectFormat(unpack(text)) === format, text);
}
for (let round = 0; round < 3000; round++) {
    const line = some([..." \"'\\:#-|{},1a\r\u2028", "true", ": "], 12).join("");
    for (const format of ["json", "yaml"]) {
        check(highlighter(format)(line).map(([, text]) => text).join("") === line, format, line);
    }
}
"""


@scenario(short=True)
def diffs_are_correct_short_and_bounded(console: Console) -> None:
    console.open("#/leases").evaluate(f"async () => {{ {PRELUDE} {DIFFS} }}")


@scenario(short=True)
def formats_and_drafts_lose_no_byte(console: Console) -> None:
    console.open("#/leases").evaluate(f"async () => {{ {PRELUDE} {BYTES} }}")
