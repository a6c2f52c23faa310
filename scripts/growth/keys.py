"""The section of bench-growth that fills a store with more and more keys."""

import statistics
from collections.abc import Iterator
from typing import Any

import plot
import report
from cluster import NODES

from growth import (
    CLIENTS,
    VALUE_BYTES,
    Bench,
    Section,
    count_name,
    filled_bytes,
    line,
    written_bytes,
)
from growth.sweeps import CACHES_MIB, EMPTY_KEYS, figures_of, sweep_figure

CACHE = "--value-cache-bytes"
# The overhead per key in that cache, with a margin.
CACHED_BYTES = 256
# Gets alternate this many times between the large and a small cluster, because a machine's speed drifts.
TURNS = 7


def measure_while_growing(bench: Bench, counts: list[int], cache_mib: int) -> Iterator[dict[str, Any]]:
    """Fills one cluster to each number of keys in turn, and yields the measurements."""
    seconds = bench.options.seconds / TURNS
    with bench.cluster(EMPTY_KEYS, below="small") as (small, _), bench.cluster(flags=(CACHE, f"{cache_mib}MiB"), below="large") as (large, processes):
        for filled, count in zip([0, *counts], counts):
            bench.fill(large, processes, filled, count, VALUE_BYTES)
            turns = [(bench.cell(small, "get", EMPTY_KEYS, seconds=seconds), bench.cell(large, "get", count, seconds=seconds)) for _ in range(TURNS)]
            yield {
                "keys": count,
                "cache_mib": cache_mib,
                "share": statistics.median(on_large["rate"] / on_small["rate"] for on_small, on_large in turns),
                "get": sorted((on_large for _, on_large in turns), key=lambda result: result["rate"])[TURNS // 2],
                "put": bench.cell(large, "put", count),
                "memory": processes.memory_mib(),
                "disk_mib": processes.disk_bytes() / len(NODES) / (1 << 20),
            }


def row(found: dict[str, Any]) -> list[str]:
    sizes = map(report.figure, (*found["memory"], found["disk_mib"]))
    return [f"{found['keys']:,}", f"{found['cache_mib']:,}", f"**{found['share']:.2f}**", *figures_of(found["get"]), *figures_of(found["put"]), *sizes]


def keys(bench: Bench) -> Section:
    """Gets and puts by number of keys. The largest number is also measured with a cache that holds all values."""
    counts = bench.options.keys
    bench.need_disk(filled_bytes(max(counts), VALUE_BYTES) + written_bytes(bench.options.seconds * len(counts), VALUE_BYTES))
    found = list(measure_while_growing(bench, counts, CACHES_MIB[CACHE]))
    ample_mib = max(counts) * (VALUE_BYTES + CACHED_BYTES) >> 20
    cached = list(measure_while_growing(bench, counts[-1:], ample_mib)) if ample_mib > CACHES_MIB[CACHE] else []
    by_kind, memory = {kind: [one[kind] for one in found] for kind in ("get", "put")}, [one["memory"] for one in found]
    series = [line("after the loads", counts, [now for now, _ in memory], plot.BLUE), line("most so far", counts, [most for _, most in memory], plot.GREY, dashed=True)]
    resident = {"title": "Resident memory of the largest node", "y_label": "MiB", "series": series}
    figure = sweep_figure("growth-keys.svg", "By number of keys", counts, [count_name(count) for count in counts], "keys", by_kind, [resident], rate_log=False)
    head = ["keys", "value cache MiB", f"gets/s relative to {EMPTY_KEYS:,} keys", "gets/s", "p50 ms", "p99 ms", "puts/s", "p50 ms", "p99 ms", "RSS MiB", "peak RSS MiB", "disk MiB per node"]
    about = (
        f"{CLIENTS} clients, {VALUE_BYTES}-byte values; for each size of the cache one cluster that is filled further each time; gets are medians of "
        f"{TURNS} turns with a cluster of {EMPTY_KEYS:,} keys. RSS is that of the largest node"
    )
    data = {"counts": counts, "by_kind": by_kind, "memory": memory, "rows": found + cached}
    return Section(about, report.table(head, [row(one) for one in found + cached]), [figure], data)
