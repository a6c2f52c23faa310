"""Writes the results into the manual's performance page and README, between their markers."""

import statistics
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import plot
import report
from cluster import ROOT, Failure, say
from report import figure, table

from suites.bench import distance, failover, features, load, scenario_tables, stores
from suites.bench.lab import ETCD, QUORATE
from suites.bench.results import Medians

PAGE, README = ROOT / "docs" / "reference" / "performance.md", ROOT / "README.md"
LEASES, LOCAL = "Quorate, read leases", "Quorate, local reads"
COLOURS = {QUORATE: plot.BLUE, ETCD: plot.ORANGE}
OPERATION_TITLES = {"put": "put", "get": "linearizable get"}
FAULT_TITLES = {"kill": "the leader is killed", "freeze": "the leader freezes"}
# A figure for plot.py.
Plot = dict[str, Any]


class Results(Medians):
    """Adds ratios and plots."""

    def ratio(self, case: str, field: str, ours: str = QUORATE, theirs: str = ETCD) -> float:
        """The ratio of the medians, so that a reader gets the same from the table."""
        return statistics.median(self.rounds(case, ours, field)) / statistics.median(self.rounds(case, theirs, field))

    def panel(self, title: str, labels: tuple[str, str], points: Sequence[int], case: Callable[[int], str], field: str) -> Plot:
        """A line for each system, with a band from its lowest to its highest round."""
        series = []
        for system, colour in COLOURS.items():
            rounds = [self.rounds(case(point), system, field) for point in points]
            lines = {name: list(map(pick, rounds)) for name, pick in (("y", statistics.median), ("low", min), ("high", max))}
            series.append({"label": system, "color": colour, "x": points} | lines)
        ticks = [(point, f"{point:,}") for point in points]
        return {"title": title, "x_label": labels[0], "y_label": labels[1], "x_ticks": ticks, "series": series}


def plots(results: Results, objects: Sequence[int]) -> list[Plot]:
    def pair(names: Mapping[str, str], labels: tuple[str, str], points: Sequence[int], case: Callable[[str, int], str], field: str) -> list[Plot]:
        def panel(name: str) -> Plot:
            return results.panel(names[name], labels, points, lambda point: case(name, point), field)

        return list(map(panel, names))

    def logarithmic(panels: Iterable[Plot], *axes: str) -> list[Plot]:
        return [panel | {f"{axis}_log": True for axis in axes} for panel in panels]

    round_trip, rate = "round trip between members, ms", "requests per second"
    by_objects = {"cas_rate": "update", "get_rate": "linearizable get"}
    panels = {
        ("distance", "Median latency by distance"): pair(OPERATION_TITLES, (round_trip, "ms"), distance.ROUND_TRIPS_MS, distance.case, "p50_ms"),
        ("load", "Throughput by number of clients"): logarithmic(pair(OPERATION_TITLES, ("clients", rate), load.CLIENTS, load.clients_case, "rate"), "x"),
        ("size", "Throughput by size"): [
            *logarithmic(pair(OPERATION_TITLES, ("KiB per value", rate), load.VALUE_KIB, load.value_case, "rate"), "x", "y"),
            *logarithmic((results.panel(title, ("objects of 2 KiB", rate), objects, stores.case, field) for field, title in by_objects.items()), "x"),
        ],
        ("failover", "Time without a successful write"): pair(FAULT_TITLES, (round_trip, "ms"), failover.ROUND_TRIPS_MS, failover.case, "ms"),
    }
    return [{"file": f"{name}.svg", "title": title, "columns": 2, "panels": found} for (name, title), found in panels.items()]


def distance_table(results: Results) -> str:
    typical, slow = distance.TYPICAL_MS, (distance.SLOW_DISK_RTT_MS, distance.SLOW_FSYNC_MS)
    rows, fields = [], ("leader_p50_ms", "follower_p50_ms", "p99_ms")
    for title, setup, systems in (
        (f"{typical} ms", (typical, 0), (ETCD, QUORATE, LEASES, LOCAL)),
        (f"{slow[0]} ms, and {slow[1]} ms more per fsync", slow, (ETCD, QUORATE)),
    ):
        for system in systems:
            cases = [distance.case(operation, *setup) for operation in OPERATION_TITLES]
            rows.append([title, system, *(figure(results.median(case, system, field)) for case in cases for field in fields)])
    columns = [head for operation in OPERATION_TITLES for head in (f"{operation}, ms: p50 at the leader", "at a follower", "p99 of all")]
    return str(table(["round trip", "system", *columns], rows))


def load_rows(results: Results) -> list[list[str]]:
    """Each row has a title, both rates and their ratio, and then both p99s."""
    clients = load.TYPICAL_CLIENTS
    cases = {f"{title}s": load.clients_case(kind, clients) for kind, title in (OPERATION_TITLES | {"cas": "update"}).items()}
    cases[f"events for {load.WATCHERS:,} watchers"] = load.clients_case("watch", load.WATCHED_WRITERS)
    return [[title, *results.cells(case, "rate"), f"{results.ratio(case, 'rate'):.1f}", *results.cells(case, "p99_ms")] for title, case in cases.items()]


def objects_table(results: Results, objects: Sequence[int], titles: Mapping[str, str]) -> str:
    """A row for each field, with Quorate's and etcd's figure for each size."""
    rows = [[title, *(" : ".join(results.cells(stores.case(count), field)) for count in objects)] for field, title in titles.items()]
    return str(table(["Quorate : etcd", *map(stores.case, objects)], rows))


def failover_table(results: Results) -> str:
    systems = (ETCD, QUORATE, LEASES)
    rows = [[title, *results.cells(failover.case(fault, distance.TYPICAL_MS), "ms", systems)] for fault, title in FAULT_TITLES.items()]
    return str(table([f"median in ms, at a round trip of {distance.TYPICAL_MS} ms", *systems], rows))


def features_table(results: Results) -> str:
    rows = []
    for feature in features.FEATURES:
        rows.append([feature])
        for case in (features.case(operation, feature) for operation in OPERATION_TITLES):
            change = report.change(results.ratio(case, "rate", features.WITH, features.WITHOUT))
            rows[-1] += [change, " → ".join(results.cells(case, "p99_ms", (features.WITHOUT, features.WITH)))]
    return str(table(["feature", "puts per second", "p99, ms", "gets per second", "p99, ms"], rows))


def recovery_text(results: Results, objects: Sequence[int]) -> str:
    titles = {
        "restart_one_seconds": "a follower restarts after `kill -9`, s",
        "restart_all_seconds": "all members restart after `kill -9`, s",
        "rejoin_seconds": "a member with an empty disk rejoins, s",
        "restore_seconds": "the cluster is restored from its archive, s",
    }
    median, longest = (figure(results.median(features.case("lag", features.ARCHIVING), features.WITH, field)) for field in ("median_ms", "max_ms"))
    lag = f"During puts at full speed, the archive lags by {median} ms at the median, and by {longest} ms at most."
    return f"{objects_table(results, objects, titles)}\n\n{lag}"


def method_text(run: Mapping[str, Any], versions: Sequence[str]) -> str:
    setup = run["setup"]
    rounds = f"- A figure is the median of {setup['rounds']} rounds of at least {setup['seconds']:g} s, in alternating order"
    once = f"- Each store of objects is measured once, with {stores.LENGTH_FACTOR * setup['seconds']:g} s per load"
    more = f"- Each failover is repeated {2 * setup['rounds'] - 1} times, and each feature has as many rounds of {setup['seconds'] / 2:g} s"
    return "\n".join([*report.machine_lines(run["machine"], versions), rounds, more, once])


def versions_of(run: Mapping[str, Any]) -> list[str]:
    # The manual describes a release, so it names no commit.
    return [run["setup"]["versions"][system].partition(" (")[0].replace("quorate", QUORATE) for system in COLOURS]


def write_scenarios(run: Mapping[str, Any], names: Iterable[str]) -> None:
    """Rewrites only the named parts of the page."""
    machine = "\n".join(report.machine_lines(run["machine"], versions_of(run)))
    for name in names:
        text = scenario_tables.TEXTS[name](Medians(run["sections"]), run["setup"]["scenarios"])
        report.write_section(PAGE, f"bench {name}", f"{text}\n\nMeasured with:\n\n{machine}")
        say(f"wrote the section {name} of {PAGE.relative_to(ROOT)}")


def write(run: Mapping[str, Any], work: Path) -> None:
    results, objects, versions = Results(run["sections"]), run["setup"]["objects"], versions_of(run)
    write_scenarios(run, scenario_tables.TEXTS)
    if not plot.draw(plots(results, objects), PAGE.with_suffix(""), work, say):
        raise Failure("the plots could not be drawn; fix that, and repeat the command with --resume")
    by_size = {
        "cas_cpu": "CPU time of all members per update, µs",
        "get_cpu": "CPU time of all members per get, µs",
        "list_rate": "objects listed per second",
        "memory_mib": "peak resident memory of a member, MiB",
        "disk_mib": "disk use of a member at the end, MiB",
    }
    rows = load_rows(results)
    for name, text in {
        "distance": distance_table(results),
        "load": table(["per second", QUORATE, ETCD, "ratio", "p99, ms: Quorate", ETCD], rows),
        "size": objects_table(results, objects, by_size),
        "failover": failover_table(results),
        "recovery": recovery_text(results, objects),
        "features": features_table(results),
        "method": method_text(run, versions),
    }.items():
        report.write_section(PAGE, f"bench {name}", text)
    latencies = [
        [title, f"{rtt_ms} ms", *(f"{cell} ms" for cell in results.cells(distance.case(operation, rtt_ms), "p50_ms"))]
        for operation, title in OPERATION_TITLES.items()
        for rtt_ms in distance.ROUND_TRIPS_MS
        if rtt_ms >= distance.TYPICAL_MS
    ]
    report.write_section(README, "bench distance", table(["median latency", "round trip between members", *versions], latencies))
    report.write_section(README, "bench load", table(["per second", *versions, "ratio"], [row[:4] for row in rows[: len(OPERATION_TITLES)]]))
    say(f"wrote {PAGE.relative_to(ROOT)}, its plots, and {README.name}")
