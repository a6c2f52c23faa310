"""The section of bench-growth that puts and gets larger and larger values, for Quorate and etcd."""

from typing import Any

import plot
import report
from cluster import Processes, say
from etcd import Etcd, build_load, find_etcd

from growth import (
    CLIENTS,
    FILL_SECONDS_MAX,
    STORE_BYTES,
    Bench,
    Section,
    keys_for,
    line,
    median,
    size_name,
    written_bytes,
)

# Reads run first, because writes leave background work behind.
KINDS = ("get", "put")
# From this size on there are fewer clients.
LARGE_BYTES, LARGE_CLIENTS = 512 << 10, 16
# The columns for each kind of load. A cell reads "Quorate : etcd".
SHOWN = (("rate", "{}s/s"), ("p99_ms", "p99 ms"), ("cpu_us", "CPU µs"))

# The results of one round, by kind of load.
Round = dict[str, dict[str, Any]]


def clients_for(size: int) -> int:
    return LARGE_CLIENTS if size >= LARGE_BYTES else int(CLIENTS)


def measure_quorate(bench: Bench, size: int) -> Round:
    with bench.cluster(keys_for(size), size) as (quorate, processes):
        return {kind: processes.costed(bench.cell, quorate, kind, keys_for(size), size, clients_for(size)) for kind in KINDS}


def measure_etcd(bench: Bench, size: int) -> Round:
    etcd = Etcd(bench.options.etcd, bench.options.etcd_load)
    with Processes(bench.folder) as processes:
        etcd.start(processes)
        etcd.load("fill", clients_for(size), FILL_SECONDS_MAX, keys_for(size), size)
        bench.rest(processes)
        found = {kind: processes.costed(etcd.load, kind, clients_for(size), bench.options.seconds, keys_for(size), size) for kind in KINDS}
    bench.errors += sum(result["errors"] for result in found.values())
    say("    etcd: " + ", ".join(f"{result['rate']:,.0f} {kind}s/s" for kind, result in found.items()))
    return found


SYSTEMS = {"Quorate": (measure_quorate, plot.BLUE), "etcd": (measure_etcd, plot.RED)}


def values(bench: Bench) -> Section:
    """Gets and puts by size of values."""
    options, sizes = bench.options, bench.options.value_sizes
    options.etcd, options.etcd_load = find_etcd(options.etcd), build_load(options.etcd_load)
    bench.need_disk(max(written_bytes(options.seconds, size) for size in sizes) + STORE_BYTES)
    found: dict[int, dict[str, list[Round]]] = {size: {name: [] for name in SYSTEMS} for size in sizes}
    for size in sizes:
        for number in range(options.rounds):
            for name in list(SYSTEMS)[:: -1 if number % 2 else 1]:
                found[size][name].append(SYSTEMS[name][0](bench, size))

    def median_of(size: int, name: str, kind: str, field: str) -> float:
        return float(median([one[kind] for one in found[size][name]], field))

    def cell(size: int, kind: str, field: str) -> str:
        ours, theirs = (median_of(size, name, kind, field) for name in SYSTEMS)
        return f"{report.figure(ours)} : {report.figure(theirs)}" + (f" = **{ours / theirs:.2f}**" if field == "rate" and theirs else "")

    columns = [(kind, field, title.format(kind)) for kind in KINDS[::-1] for field, title in SHOWN] + [("put", "memory_mib", "memory MiB")]
    rows = [[size_name(size), *(cell(size, kind, field) for kind, field, _ in columns)] for size in sizes]
    axis = {"x_label": "value", "x_log": True, "x_ticks": [[size, size_name(size)] for size in sizes], "y_label": "MB/s", "y_log": True}
    panels = []
    for kind in KINDS[::-1]:
        series = [line(name, sizes, [median_of(size, name, kind, "rate") * size / 1e6 for size in sizes], color) for name, (_, color) in SYSTEMS.items()]
        panels.append(axis | {"title": f"{kind.title()}s", "series": series})
    about = (
        f"{CLIENTS} clients, {LARGE_CLIENTS} from {size_name(LARGE_BYTES)} on; median of {options.rounds} rounds of {options.seconds:g} s in turn with "
        f"{Etcd(options.etcd, options.etcd_load).version()}, each on a fresh cluster with at most {size_name(STORE_BYTES)} of values; memory is the peak of the largest node"
    )
    table = report.table(["Quorate : etcd", *(title for _, _, title in columns)], rows)
    return Section(about, table, [{"file": "growth-values.svg", "title": "By size of values", "panels": panels}], {"rounds": found})
