"""Sections of bench-growth that compare two clusters in alternating rounds."""

import contextlib
import itertools
from pathlib import Path
from typing import Any

import report
from cluster import FIVE_NODES, NODES, Failure, say
from programs import commit_of, program_of

from growth import CLIENTS, KINDS, VALUE_BYTES, Bench, Section, median, written_bytes

KEYS = 20_000
NODES_CLIENTS = (1, 64, 256)
BUILDS_KINDS, BUILDS_CLIENTS = ("put", "get"), (1, 64)

# The cluster options of each side, by its title.
Sides = dict[str, dict[str, Any]]
# Each side's result in each round, by kind of load and number of clients.
Results = dict[tuple[str, int], dict[str, list[dict[str, Any]]]]


def measure_alternating(bench: Bench, sides: Sides, kinds: tuple[str, ...], counts: list[int]) -> Results:
    """Runs each load on both sides back to back, because a machine's speed drifts. The order alternates by round."""
    found: Results = {}
    with contextlib.ExitStack() as running:
        clusters = {title: running.enter_context(bench.cluster(KEYS, below=str(at), **how))[0] for at, (title, how) in enumerate(sides.items())}
        for number, kind, count in itertools.product(range(bench.options.rounds), kinds, counts):
            for title in list(sides)[:: -1 if number % 2 else 1]:
                say(f"    round {number + 1}: {title}")
                result = bench.cell(clusters[title], kind, KEYS, clients=count)
                found.setdefault((kind, count), {}).setdefault(title, []).append(result)
    return found


def section(bench: Bench, found: Results, what: str, about: str) -> Section:
    """A table of all results, and rows for the manual with the results of `CLIENTS` clients."""
    rows, beside, titles = [], [], list(next(iter(found.values())))
    for (kind, count), by_side in found.items():
        row, short = [kind, count], []
        for title in titles:
            results = by_side[title]
            rate, p50, p99 = (report.figure(median(results, field)) for field in ("rate", "p50_ms", "p99_ms"))
            spread = report.spread([one["rate"] for one in results])
            row += [rate, spread, p50, p99]
            short += [f"{rate} ({spread})", p99]
        first, second = (by_side[title] for title in titles)
        rows.append([*row, f"{median(second, 'rate') / median(first, 'rate'):.2f}"])
        if count == CLIENTS:
            beside.append([what, kind, *short, report.figure(median(second, "max_ms"))])
    head = ["work", "clients", *(cell for title in titles for cell in (f"{title}: /s", "rounds", "p50 ms", "p99 ms")), " : ".join(titles[::-1])]
    rounds = f"{bench.options.rounds} {'rounds' if bench.options.rounds > 1 else 'round'} of {bench.options.seconds:g} s"
    how = f"Median of {rounds} in turn, beside it the least and the greatest; {VALUE_BYTES}-byte values, {KEYS:,} keys; {about}"
    data = [{"kind": kind, "clients": count, "by_side": by_side} for (kind, count), by_side in found.items()]
    return Section(how, report.table(head, rows), [], {"cells": data}, beside=beside)


def nodes(bench: Bench) -> Section:
    """Five nodes against three."""
    counts = [count for count in NODES_CLIENTS if count <= max(bench.options.clients)]
    bench.need_disk(written_bytes(bench.options.seconds * bench.options.rounds * 2 * len(counts), VALUE_BYTES), len(NODES + FIVE_NODES))
    found = measure_alternating(bench, {f"{len(names)} nodes": {"nodes": names} for names in (NODES, FIVE_NODES)}, KINDS, counts)
    return section(bench, found, "five nodes instead of three", "all nodes on one machine")


def builds(bench: Bench) -> Section:
    """Compares this program with another. Both get their load from this program."""
    named = bench.options.beside
    if not Path(named).is_file() and not commit_of(named):
        raise Failure(f'--beside: "{named}" is neither a built quorate nor a commit')
    other = program_of(named)
    title = Path(named).name
    bench.need_disk(written_bytes(bench.options.seconds * bench.options.rounds * len(BUILDS_CLIENTS), VALUE_BYTES), 2 * len(NODES))
    found = measure_alternating(bench, {title: {"binary": other}, "this program": {}}, BUILDS_KINDS, list(BUILDS_CLIENTS))
    one = {kind: [report.figure(median(results, "rate")) for results in found[kind, 1].values()] for kind in BUILDS_KINDS}
    alone = ", ".join(f"{before} and {now} {kind}s/s" for kind, (before, now) in one.items())
    return section(bench, found, f"this program instead of {title}", f"both under the load generator of this one; with one client {alone}")
