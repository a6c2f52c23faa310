// Line diffs and three-way merges of byte strings, with bounded work.
//
// Myers' algorithm finds a shortest diff while there are few differences. Beyond its budget, lines that occur once on
// each side anchor the diff, and what remains is reported as replaced. The result is always correct, but may be longer
// than necessary.

/** @typedef {{a: number, aEnd: number, b: number, bEnd: number}} Edit Lines `a..aEnd` become lines `b..bEnd`. */
/**
 * @typedef {{kind: "same" | "removed" | "added", a: number, b: number, isPaired: boolean} | {kind: "skipped", count: number}} DiffRow
 * `isPaired`: line `b` takes the place of line `a`.
 */

const STEPS_MAX = 4_000_000;
/** The largest edit distance that Myers' search tries. Its memory use is quadratic in the distance. */
const DISTANCE_MAX = 1000;
const ANCHORED_LINES_MAX = 300_000;
const CONTEXT_LINES = 3;

/**
 * The lines of a text, each with its line end.
 * @param {string} text
 */
export function splitLines(text) {
  const lines = [];
  for (let at = 0; at < text.length;) {
    const end = text.indexOf("\n", at) + 1 || text.length;
    lines.push(text.slice(at, end));
    at = end;
  }
  return lines;
}

/**
 * @param {string[]} left
 * @param {string[]} right
 * @param {Edit} span
 * @returns {Edit} the span without the lines that both sides begin and end with
 */
function trim(left, right, { a, aEnd, b, bEnd }) {
  for (; a < aEnd && b < bEnd && left[a] === right[b]; a++) b++;
  for (; a < aEnd && b < bEnd && left[aEnd - 1] === right[bEnd - 1]; aEnd--) bEnd--;
  return { a, aEnd, b, bEnd };
}

/**
 * Whether the best path to diagonal `k` at distance `d` ends with an added line.
 * @param {Int32Array} previous the furthest x on each diagonal at distance `d - 1`
 * @param {number} d
 * @param {number} k
 */
function endsWithAddition(previous, d, k) {
  return k === -d || (k !== d && previous[k + d - 2] < previous[k + d]);
}

/**
 * @param {Int32Array[]} trace
 * @param {Edit} span
 */
function backtrack(trace, span) {
  /** @type {Edit[]} */
  const edits = [];
  let k = (span.aEnd - span.a) - (span.bEnd - span.b);
  for (let d = trace.length; d > 0; d--) {
    const adds = endsWithAddition(trace[d - 1], d, k);
    k += adds ? 1 : -1;
    const x = trace[d - 1][k + d - 1];
    const [a, b] = [span.a + x, span.b + x - k];
    const edit = { a, aEnd: adds ? a : a + 1, b, bEnd: adds ? b + 1 : b };
    const next = edits.at(-1);
    if (next && next.a === edit.aEnd && next.b === edit.bEnd) Object.assign(next, { a, b });
    else edits.push(edit);
  }
  return edits.reverse();
}

/**
 * A shortest diff of a span; `null` if the budget does not suffice.
 * @param {string[]} left
 * @param {string[]} right
 * @param {Edit} span
 * @param {{steps: number}} budget
 */
function myers(left, right, span, budget) {
  const [n, m] = [span.aEnd - span.a, span.bEnd - span.b];
  if (n === 0 || m === 0) return n === m ? [] : [span];
  /** @type {Int32Array[]} */
  const trace = [];
  for (let d = 0; d <= DISTANCE_MAX; d++) {
    const [previous, furthest] = [trace[d - 1], new Int32Array(2 * d + 1)];
    for (let k = -d; k <= d; k += 2) {
      const from = d === 0 ? 0 : endsWithAddition(previous, d, k) ? previous[k + d] : previous[k + d - 2] + 1;
      let x = from;
      while (x < n && x - k < m && left[span.a + x] === right[span.b + x - k]) x++;
      if (x >= n && x - k >= m) return backtrack(trace, span);
      furthest[k + d] = x;
      budget.steps -= 1 + x - from;
      if (budget.steps < 0) return null;
    }
    trace.push(furthest);
  }
  return null;
}

/**
 * The longest run of lines that occur once on each side, in the same order on both.
 * @param {string[]} left
 * @param {string[]} right
 * @param {Edit} span
 */
function anchors(left, right, span) {
  /** @type {(lines: string[], from: number, to: number) => Map<string, number>} */
  const positions = (lines, from, to) => {
    const found = new Map();
    for (let at = from; at < to; at++) found.set(lines[at], found.has(lines[at]) ? -1 : at);
    return found;
  };
  const inRight = positions(right, span.b, span.bEnd);
  /** @typedef {{a: number, b: number, before: Anchor | undefined}} Anchor */
  /** @type {Anchor[]} */
  const tails = [];
  for (const [line, a] of positions(left, span.a, span.aEnd)) {
    const b = inRight.get(line) ?? -1;
    if (a < 0 || b < 0) continue;
    let [low, high] = [0, tails.length];
    while (low < high) {
      const middle = (low + high) >> 1;
      if (tails[middle].b < b) low = middle + 1;
      else high = middle;
    }
    tails[low] = { a, b, before: tails[low - 1] };
  }
  const run = [];
  for (let anchor = tails.at(-1); anchor; anchor = anchor.before) run.push(anchor);
  return run.reverse();
}

/**
 * @param {string[]} left
 * @param {string[]} right
 * @returns {{edits: Edit[], isCoarse: boolean}} `isCoarse`: some edits may include unchanged lines
 */
export function diffLines(left, right) {
  const whole = trim(left, right, { a: 0, aEnd: left.length, b: 0, bEnd: right.length });
  const shortest = myers(left, right, whole, { steps: STEPS_MAX });
  if (shortest) return { edits: shortest, isCoarse: false };
  if (whole.aEnd - whole.a + whole.bEnd - whole.b > ANCHORED_LINES_MAX) return { edits: [whole], isCoarse: true };
  const budget = { steps: STEPS_MAX };
  const edits = [];
  let [a, b, isCoarse] = [whole.a, whole.b, false];
  for (const anchor of [...anchors(left, right, whole), { a: whole.aEnd, b: whole.bEnd }]) {
    const span = trim(left, right, { a, aEnd: anchor.a, b, bEnd: anchor.b });
    const found = myers(left, right, span, budget);
    isCoarse ||= !found;
    edits.push(...found ?? [span]);
    [a, b] = [anchor.a + 1, anchor.b + 1];
  }
  return { edits, isCoarse };
}

/**
 * The rows of a unified diff, as runs, so that a million changed lines take no memory until they are shown.
 * @param {Edit[]} edits
 * @param {number} leftLength
 */
export function diffRows(edits, leftLength) {
  /** @type {{kind: DiffRow["kind"], a: number, b: number, count: number, paired?: number}[]} */
  const runs = [];
  let [a, b] = [0, 0];
  for (const edit of [...edits, null]) {
    const same = (edit?.a ?? leftLength) - a;
    let [after, before] = [edit === edits[0] ? 0 : CONTEXT_LINES, edit ? CONTEXT_LINES : 0];
    if (same <= after + before + 2) [after, before] = [same, 0];
    runs.push({ kind: "same", a, b, count: after });
    runs.push({ kind: "skipped", a, b, count: same - after - before });
    runs.push({ kind: "same", a: a + same - before, b: b + same - before, count: before });
    if (!edit) break;
    const paired = Math.min(edit.aEnd - edit.a, edit.bEnd - edit.b);
    runs.push({ kind: "removed", a: edit.a, b: edit.b, count: edit.aEnd - edit.a, paired });
    runs.push({ kind: "added", a: edit.a, b: edit.b, count: edit.bEnd - edit.b, paired });
    [a, b] = [edit.aEnd, edit.bEnd];
  }
  const rowsIn = (/** @type {typeof runs[0]} */ run) => run.kind === "skipped" ? Math.min(run.count, 1) : run.count;
  return {
    length: runs.reduce((sum, run) => sum + rowsIn(run), 0),
    /** @type {(from: number, to: number) => DiffRow[]} */
    slice(from, to) {
      /** @type {DiffRow[]} */
      const rows = [];
      let first = 0;
      for (const run of runs) {
        for (let at = Math.max(from - first, 0); at < Math.min(to - first, rowsIn(run)); at++) {
          const { kind, count, paired = 0 } = run;
          rows.push(
            kind === "skipped" ? { kind, count } : { kind, a: run.a + at, b: run.b + at, isPaired: at < paired },
          );
        }
        first += rowsIn(run);
      }
      return rows;
    },
  };
}

/**
 * The edits that turn `lines` into `side`. Among repeated lines the position of an edit is ambiguous, so each edit
 * also has the range `from..to` of all lines that it could touch.
 * @param {string[]} lines
 * @param {string[]} side
 */
function changesOf(lines, side) {
  let steps = STEPS_MAX;
  return diffLines(lines, side).edits.map(({ a, aEnd, b, bEnd }) => {
    const growth = (bEnd - b) - (aEnd - a);
    const [longer, start, end] = growth > 0 ? [side, b, bEnd] : [lines, a, aEnd];
    const shift = Math.abs(growth);
    let [up, down] = [0, 0];
    while (shift > 0 && up < start && longer[start - up - 1] === longer[start - up - 1 + shift] && steps-- > 0) up++;
    while (
      shift > 0 && end + down < longer.length && longer[end + down] === longer[end + down - shift] && steps-- > 0
    ) down++;
    const [from, to] = steps > 0 ? [a - up, aEnd + down] : [0, lines.length];
    return { a, aEnd, from, to, growth, text: side.slice(b, bEnd).join("") };
  });
}

/**
 * Applies both sets of changes to `base`. Returns `null` if they change the same lines differently, or if their order
 * is ambiguous.
 * @param {string} base
 * @param {string} theirs
 * @param {string} mine
 */
export function merge(base, theirs, mine) {
  const lines = splitLines(base);
  const changes = [theirs, mine]
    .flatMap((text, side) => changesOf(lines, splitLines(text)).map((change) => ({ ...change, side })))
    .sort((x, y) => x.a - y.a || x.aEnd - y.aEnd)
    .filter((x, at, all) => !(all[at - 1]?.a === x.a && all[at - 1].aEnd === x.aEnd && all[at - 1].text === x.text));
  /** @type {(typeof changes[0] | undefined)[]} Of each side, the change that reaches furthest so far. */
  const furthest = [];
  let [merged, at] = ["", 0];
  for (const change of changes) {
    const other = furthest[1 - change.side];
    // Changes of neighbouring lines are independent only if neither adds or removes a line.
    const mayTouch = change.growth === 0 && other?.growth === 0;
    if (change.a < at || (other && change.from < other.to + (mayTouch ? 0 : 1))) return null;
    if (change.to >= (furthest[change.side]?.to ?? 0)) furthest[change.side] = change;
    merged += lines.slice(at, change.a).join("") + change.text;
    at = change.aEnd;
  }
  return merged + lines.slice(at).join("");
}
