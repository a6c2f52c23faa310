"""Sections of bench-growth that measure the same loads on more and more of something. No script of its own."""

import plot
import report
from growth import (
    CLIENTS, KINDS, LATENCY_PANEL, VALUE_BYTES, Section, Watcher, filled_bytes, latency_lines, line,
    verdict, written_bytes,
)  # fmt: skip

COLORS = {"put": plot.BLUE, "get": plot.GREEN, "stale": plot.ORANGE, "mixed": plot.RED}
# What nodes are told to cache in the section that compares their memory with it, and how much more they may take.
CACHES_MIB = {"--log-cache-bytes": 64, "--state-cache-bytes": 640, "--value-cache-bytes": 512, "--write-buffer-bytes": 256}
MEMORY_SPARE_MIB = 300
# How far a full store may be from an empty one.
LOADED_SHARE_MIN = 0.75
EMPTY_KEYS = 20_000


def figures_of(result):
    return [report.figure(result[field]) for field in ("rate", "p50_ms", "p99_ms")]


def sweep_figure(file, title, x, ticks, x_label, by_kind, panels=(), rate_log=True):
    """A plot of rates and latencies of several kinds of work. `ticks` are the names of the places in `x`."""
    axis = {"x_label": x_label, "x_log": True, "x_ticks": [[place, name] for place, name in zip(x, ticks)]}
    rate = axis | {"title": "Rate", "y_label": "requests/s", "y_log": rate_log}
    rate["series"] = [line(kind, x, [one["rate"] for one in results], COLORS[kind]) for kind, results in by_kind.items()]
    latency = axis | LATENCY_PANEL
    latency["series"] = [
        one for kind, results in by_kind.items() for one in latency_lines(kind, x, results, COLORS[kind])
    ]
    return {"file": file, "title": title, "panels": [rate, latency, *(axis | panel for panel in panels)]}


def clients(bench):
    """Every kind of work by more and more clients."""
    counts = bench.options.clients
    bench.need_disk(written_bytes(bench.options.seconds * 2 * len(counts), VALUE_BYTES))
    by_kind, rows = {kind: [] for kind in KINDS}, []
    with bench.cluster(EMPTY_KEYS) as (quorate, _):
        for count in counts:
            row = [f"{count:,}"]
            for kind, results in by_kind.items():
                results.append(bench.cell(quorate, kind, EMPTY_KEYS, clients=count))
                row += [f"{results[-1]['rate'] / results[0]['rate']:.1f}", report.figure(results[-1]["p99_ms"])]
            rows.append(row)
    figure = sweep_figure("growth-clients.svg", "By clients", counts, [f"{count:,}" for count in counts], "clients", by_kind)
    head = ["clients", *(cell for kind in KINDS for cell in (f"{kind}: × first row", "p99 ms"))]
    about = f"{VALUE_BYTES}-byte values, {EMPTY_KEYS:,} keys"
    return Section(about, report.table(head, rows), [figure], {"counts": counts, "by_kind": by_kind})


def loaded(bench):
    """A full store against an empty one, for longer; and the memory of its nodes."""
    options = bench.options
    written = written_bytes(options.loaded_seconds * 1.2, VALUE_BYTES)
    bench.need_disk(filled_bytes(options.loaded_keys, VALUE_BYTES) + written)
    flags = [word for flag, mib in CACHES_MIB.items() for word in (flag, f"{mib}MiB")]
    bound = sum(CACHES_MIB.values()) + MEMORY_SPARE_MIB
    results, memory = {}, []
    for title, count in (("empty", EMPTY_KEYS), ("full", options.loaded_keys)):
        with bench.cluster(count, flags=flags) as (quorate, processes):
            after_fill = {name: processes.memory_mib([name]) for name in quorate.nodes}
            most = dict.fromkeys(quorate.nodes, 0)

            def look():
                for name in quorate.nodes:
                    most[name] = max(most[name], processes.memory_mib([name])[0])

            # What only reads comes first: what writes leaves history behind.
            with Watcher(1, look):
                for kind in ("get", "stale", "mixed", "put"):
                    results[title, kind] = bench.cell(quorate, kind, count, seconds=options.loaded_seconds)
            memory += [(title, name, *after_fill[name], most[name]) for name in quorate.nodes]
    rows, broken, beside = [], [], []
    for kind in KINDS:
        empty, full = results["empty", kind], results["full", kind]
        share = full["rate"] / empty["rate"]
        rows.append([kind, *figures_of(empty), *figures_of(full), f"{share:.2f}", verdict(share >= LOADED_SHARE_MIN)])
        cells = [report.figure(one[field]) for one in (empty, full) for field in ("rate", "p99_ms")]
        beside.append(["a full store instead of an empty one", kind, *cells, report.figure(full["max_ms"])])
        if share < LOADED_SHARE_MIN:
            broken.append(f"{kind} on the full store at {share:.2f} of the empty one's rate")
    head = ["work", "empty: /s", "p50 ms", "p99 ms", "full: /s", "p50 ms", "p99 ms", "full : empty", f"≥ {LOADED_SHARE_MIN}"]
    memory_rows = []
    for title, name, now, peak, highest in memory:
        kept = highest <= bound
        memory_rows.append([title, name, *map(report.figure, (now, peak, highest)), f"{bound}", verdict(kept)])
        if not kept:
            broken.append(f"{name} of the {title} store took {highest:.0f} MiB of {bound}")
    memory_head = ["store", "node", "filled: RSS MiB", "most while filled", "most under load", "caches + 300", "kept"]
    about = (
        f"{EMPTY_KEYS:,} keys against {options.loaded_keys:,} of {VALUE_BYTES} bytes, each in a fresh cluster; {options.loaded_seconds:g} s of each "
        "kind of work"
    )
    tables = report.table(head, rows) + "\n\n" + report.table(memory_head, memory_rows)
    data = {"loads": [{"store": title, **result} for (title, _), result in results.items()], "memory": memory, "bound": bound}
    return Section(about, tables, [], data, broken, beside)
