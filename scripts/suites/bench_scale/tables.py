"""The table of all figures, and the table that compares them with the goals."""

import re
import statistics
from collections.abc import Iterator

import report

# The values of the rounds, by the row's title and the system's name.
Results = dict[str, dict[str, list[float]]]

# A goal that matches the pattern gets the remark if the figure is below the number.
CAVEATS = (
    ("update|mixed|peak disk", "whole snapshot cycles", 1, "no whole snapshot cycle"),
    ("bytes written|peak disk", "updates per object", 1.5, "too few updates for a steady state"),
)


def summary(results: Results, title: str, system: str) -> float | None:
    """The median of the rounds. For extremes and cycles, the worst round."""
    if not (values := results.get(title, {}).get(system)):
        return None
    if title.endswith("failed trials"):
        return len(values)
    if re.search(": (longest|peak)", title):
        return max(values)
    return min(values) if title.endswith("cycles") else statistics.median(values)


def cell(title: str, value: float | None) -> str:
    is_count = title.endswith(("cycles", "compactions", "retries", "failed trials"))
    return f"{value:.0f}" if is_count and value is not None else str(report.figure(value))


def figures_table(results: Results, labels: dict[str, str]) -> str:
    systems = [name for name in labels if any(name in row for row in results.values())]
    rows = []
    for subject in dict.fromkeys(title.partition(": ")[0] for title in results):
        rows.append([f"**{subject}**", *[""] * len(systems)])
        for title in results:
            if title.startswith(f"{subject}: "):
                rows.append([title.partition(": ")[2], *(cell(title, summary(results, title, name)) for name in systems)])
    return str(report.table(["", *(labels[name] for name in systems)], rows))


def goals(results: Results, sizes: list[int], older: str) -> Iterator[list[str]]:
    def row(text: str, bound: float, is_least: bool, *terms: tuple[str, str]) -> Iterator[list[str]]:
        """The row of one figure, or of the ratio of two, if they were measured."""
        values = [value for term in terms if (value := summary(results, *term))]
        if len(values) < len(terms):
            return
        value = values[0] / values[1] if values[1:] else values[0]
        verdict = "met" if (value >= bound if is_least else value <= bound) else "**missed**"
        for pattern, figure, least, remark in CAVEATS:
            found = (summary(results, f"{title.partition(': ')[0]}: {figure}", name) for title, name in terms)
            if re.search(pattern, text) and any(one is not None and one < least for one in found):
                verdict += f"; {remark}"
        if "objects: CPU per read" in text:
            verdict += "; without writes"
        yield [text, f"at {'least' if is_least else 'most'} {bound:g}", report.figure(value), verdict]

    linear = 1.2 * max(sizes) / min(sizes)
    growth = {"CPU per update, µs": 1.5, "CPU per read, µs": 1.5, "CPU per request, µs": 1.5, "load, s": linear, "paged list, s": linear}
    for noun in ("objects", "cached objects", "objects under mixed load"):
        small, large = (f"{size:,} {noun}" for size in (min(sizes), max(sizes)))
        for figure, bound in growth.items() if small != large else ():
            terms = (f"{large}: {figure}", "quorate"), (f"{small}: {figure}", "quorate")
            yield from row(f"{large}: {figure.partition(',')[0]}, times that of {small}", bound, False, *terms)
    for title in filter(re.compile(f"^{max(sizes):,} (cached )?objects: (updates|reads)/s").search, results):
        yield from row(f"{title}, times {older}", 2.5, True, (title, "quorate"), (title, "beside"))
    for pattern, bound, is_least in (
        ("objects: bytes written", 3, False),
        (": longest write", 250, False),
        (": restart", 5, False),
        ("MiB: peak disk", 4, False),
        ("MB/s", 200, True),
        ("failed trials", 0, False),
    ):
        for title in filter(re.compile(pattern).search, results):
            yield from row(title, bound, is_least, (title, "quorate"))


def goals_table(results: Results, sizes: list[int], older: str) -> str:
    return str(report.table(["Quorate", "goal", "measured", ""], list(goals(results, sizes, older))))
