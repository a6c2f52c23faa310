"""The generated parts of the performance page that can be measured alone. Each names its versions and its machine."""

from collections.abc import Callable, Mapping
from typing import Any

from report import figure, table

from suites.bench import catch_up, fleet, small, thin_link
from suites.bench.lab import ETCD, QUORATE
from suites.bench.results import Medians

# The fields of `lab.Scenarios`, as a run has saved them.
Settings = Mapping[str, Any]

PAIR = f"{QUORATE} : {ETCD}"
FLEET_TITLES = {
    "served": "agents served",
    "join_seconds": "they have joined, s",
    "fan_out_ms": "a shared change reaches all, ms",
    "list_leases_ms": "all leases are listed, ms",
    "memory_mib": "resident memory of their member, MiB",
    "peak_mib": "its peak until it is killed, MiB",
    "join_elections": "elections during the join",
    "leader_back_seconds": "**the leader is killed:** all agents are back, s",
    "leader_elections": "elections after the first",
    "leader_failed_writes": "failed puts of another client",
    "leader_write_gap_ms": "its longest time without a put, ms",
    "holder_back_seconds": "**their member is killed:** all agents are back, s",
    "holder_elections": "elections",
    "holder_failed_writes": "failed puts of another client",
    "holder_write_gap_ms": "its longest time without a put, ms",
    "survivors_peak_mib": "peak resident memory of a remaining member, MiB",
    "expired_leases": "**in all:** expired leases",
    "missed_events": "missed events",
}
CATCH_UP_TITLES = {"seconds": "serves after, s", "put_p99_ms": "p99 of puts, ms", "elections": "elections"}


def pair(results: Medians, case: str, field: str) -> str:
    return " : ".join(results.cells(case, field))


def fleet_text(results: Medians, settings: Settings) -> str:
    cases = [fleet.case(agents) for agents in settings["agents"]]
    rows = [[title, *(pair(results, case, field) for case in cases)] for field, title in FLEET_TITLES.items()]
    setup = f"A connection carries {settings['agents_per_connection']:,} agents, and a lease has a TTL of {settings['lease_ttl']} s."
    return f"{table([PAIR, *cases], rows)}\n\n{setup}"


def thin_link_table(results: Medians, objects: int) -> str:
    titles = CATCH_UP_TITLES | {"received_mib": "received, MiB", "percent_of_copy": "rate, % of a plain TCP copy"}
    kinds = (catch_up.NEW, catch_up.AWAY)
    rows = [[f"a member {kind}", *(pair(results, catch_up.thin_case(kind), field) for field in titles)] for kind in kinds]
    return str(table([f"{PAIR}, {objects:,} objects at {thin_link.MBIT_PER_SECOND} Mbit/s", *titles.values()], rows))


def catch_up_text(results: Medians, settings: Settings) -> str:
    sizes, round_trips = settings["catch_up_objects"], settings["round_trips_ms"]
    rows = []
    for kind in (catch_up.NEW, catch_up.AWAY):
        for objects in sizes:
            for rtt_ms in round_trips:
                cells = (pair(results, catch_up.case(kind, objects, rtt_ms), field) for field in CATCH_UP_TITLES)
                rows.append([f"a member {kind}", f"{objects:,}", f"{rtt_ms} ms", *cells])
    rates = {rtt_ms: results.median(catch_up.proxy_case(rtt_ms), catch_up.PROXY, "mib_per_second") for rtt_ms in round_trips}
    copies = ", ".join(f"{figure(rate)} MiB/s at {rtt_ms} ms" for rtt_ms, rate in rates.items())
    parts = [table([PAIR, "objects", "round trip", *CATCH_UP_TITLES.values()], rows), f"A plain TCP copy through the proxy reaches {copies}."]
    if settings["has_thin_link"]:
        parts.append(thin_link_table(results, min(sizes)))
    return "\n\n".join(parts)


def small_text(results: Medians, settings: Settings) -> str:
    titles = {
        "peak_mib": "peak resident memory of the largest member, MiB",
        "final_mib": f"its resident memory after {settings['small_seconds']} s, MiB",
        "rate": "updates completed per second",
    }
    rows = [[title, *results.cells(small.CASE, field)] for field, title in titles.items()]
    return str(table(["10 MB of data", QUORATE, ETCD], rows))


TEXTS: dict[str, Callable[[Medians, Settings], str]] = {"fleet": fleet_text, "catch-up": catch_up_text, "small": small_text}
