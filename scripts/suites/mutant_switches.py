"""Merges mutants into one program, in which an environment variable selects one. For scripts/mutants.

A build takes minutes, and there are over a hundred mutants. So each function that a mutant changes gets all its bodies,
as the arms of a `match`. Functions are found by their indentation, which rustfmt guarantees.
"""

import difflib
import re
from collections import defaultdict
from dataclasses import dataclass

VARIABLE = "QUORATE_MUTANT"
SELECTOR = f"""
fn mutant() -> &'static str {{
    static NAME: std::sync::LazyLock<String> = std::sync::LazyLock::new(|| std::env::var("{VARIABLE}").unwrap_or_default());
    &NAME
}}
"""
FUNCTION = re.compile(r"( *)(pub(\([^)]*\))? )?(async )?fn ")

Files = dict[str, bytes]


@dataclass(frozen=True, order=True)
class Body:
    """The lines between the braces of a function."""

    file: str
    start: int
    end: int


def bodies(file: str, lines: list[str]) -> list[Body]:
    """Leaves out `const fn`, and functions whose return type depends on their body."""
    found: list[Body] = []
    for at, line in enumerate(lines):
        if not (head := FUNCTION.match(line)) or found and at < found[-1].end:
            continue
        opening = next(number for number in range(at, len(lines)) if lines[number].rstrip().endswith(("{", ";", "}")))
        if lines[opening].rstrip().endswith("{") and not re.search(r"-> .*impl ", "".join(lines[at : opening + 1])):
            found.append(Body(file, opening + 1, lines.index(head[1] + "}\n", opening)))
    return found


def changed_bodies(files: Files, patched: Files) -> dict[Body, list[str]] | None:
    """The new lines of each function that a patch changes; None if it changes anything else."""
    changed: dict[Body, list[str]] = {}
    for file, contents in patched.items():
        old, new = files[file].decode().splitlines(keepends=True), contents.decode().splitlines(keepends=True)
        functions = bodies(file, old)
        for tag, start, end, new_start, new_end in reversed(difflib.SequenceMatcher(None, old, new, False).get_opcodes()):
            if tag == "equal":
                continue
            body = next((body for body in functions if body.start <= start and end <= body.end), None)
            # A function that is added after another looks like a longer body of that one.
            if body is None or old[body.end] in new[new_start:new_end]:
                return None
            lines = changed.setdefault(body, old[body.start : body.end])
            lines[start - body.start : end - body.start] = new[new_start:new_end]
    return changed


def merge(files: Files, mutants: dict[str, dict[Body, list[str]]]) -> Files:
    """The tree with all mutants."""
    arms: dict[Body, list[str]] = defaultdict(list)
    for name, changed in mutants.items():
        for body, lines in changed.items():
            arms[body] += [f'"{name}" => {{\n', *lines, "}\n"]
    merged = dict(files)
    for body in sorted(arms, reverse=True):
        lines = merged[body.file].decode().splitlines(keepends=True)
        lines[body.start : body.end] = ["match crate::mutant() {\n", *arms[body], "_ => {\n", *lines[body.start : body.end], "}}\n"]
        merged[body.file] = "".join(lines).encode()
    merged["src/lib.rs"] += SELECTOR.encode()
    return merged
