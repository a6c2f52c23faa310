"""The time until a member that was away, or a new one, serves: by the round trip, and on a thin link."""

import contextlib
from collections.abc import Iterator, Sequence

import report
from lib.stores import PEER_PORT, PROXY_PORT, Member, Store, in_namespaces, members_of

from suites.bench import delay_proxy, plain_copy, returning, thin_link
from suites.bench.lab import (
    THREE_ZONES,
    Lab,
    Samples,
    record,
    recording,
    surviving,
    wait_idle,
)
from suites.bench.stores import OBJECT_BYTES

AWAY, NEW = "was away", "is new"
PROXY = "plain copy"
# Four members with their logs and snapshots, and a margin.
DISK_COPIES = 16


def case(kind: str, objects: int, rtt_ms: int) -> str:
    return f"a member {kind}, {objects:,} objects, {rtt_ms} ms"


def thin_case(kind: str) -> str:
    return f"a member {kind}, {thin_link.MBIT_PER_SECOND} Mbit/s"


def proxy_case(rtt_ms: int) -> str:
    return f"the delay proxy at {rtt_ms} ms"


@contextlib.contextmanager
def delayed(lab: Lab, members: Sequence[Member], rtt_ms: int) -> Iterator[None]:
    """A connection keeps its first delay, so each round trip has its own run of the proxy."""
    routes = {(member.host, PROXY_PORT): (member.host, PEER_PORT) for member in members}
    with delay_proxy.running(lab.proxy, routes, lambda *_: rtt_ms, lab.folder / "cluster" / "proxy.log"):
        yield


def by_round_trip(lab: Lab, system: Store, objects: int, samples: Samples) -> None:
    round_trips = lab.scenarios.round_trips_ms
    members = members_of([*THREE_ZONES, *(1 for _ in round_trips)])
    with returning.declared(lab, system, members[:3]) as cluster:
        with delayed(lab, members, 0):
            cluster.load(objects)
        for rtt_ms in round_trips:
            with recording(samples, case(AWAY, objects, rtt_ms), system.title) as figures, delayed(lab, members, rtt_ms):
                figures |= cluster.bring_back()
        for rtt_ms, member in zip(round_trips, members[3:]):
            with delayed(lab, members, rtt_ms):
                with recording(samples, case(NEW, objects, rtt_ms), system.title) as figures:
                    figures |= cluster.add(member)
                cluster.remove(member)


def on_thin_link(lab: Lab, system: Store, samples: Samples) -> None:
    members = members_of([*THREE_ZONES, 1])
    with in_namespaces(members, thin_link.PREFIX) as namespaces, returning.declared(lab, system, members[:3]) as cluster:
        cluster.load(min(lab.scenarios.catch_up_objects))
        wait_idle(cluster.cluster.processes)
        thin_link.limit(namespaces)
        copy_rate = thin_link.copy_mib_per_second(namespaces, cluster.leader)
        for kind, member in ((AWAY, members[2]), (NEW, members[3])):
            with recording(samples, thin_case(kind), system.title) as figures:
                meter = thin_link.Meter(member)
                with meter:
                    figures |= cluster.bring_back() if kind == AWAY else cluster.add(member)
                figures["received_mib"] = meter.received_bytes() / (1 << 20)
                figures["copy_mib_per_second"] = copy_rate
                figures["percent_of_copy"] = 100 * meter.mib_per_second() / copy_rate


def measure(lab: Lab) -> Samples:
    samples: Samples = {}
    report.need_disk(lab.folder, max(lab.scenarios.catch_up_objects) * OBJECT_BYTES, DISK_COPIES)
    for rtt_ms in lab.scenarios.round_trips_ms:
        rate = plain_copy.proxy_mib_per_second(lab.proxy, rtt_ms, lab.folder / "proxy.log")
        record(samples, proxy_case(rtt_ms), PROXY, {"mib_per_second": rate})
    for objects in lab.scenarios.catch_up_objects:
        for system in lab.systems:
            with surviving(f"{objects:,} objects; {system.title}"):
                by_round_trip(lab, system, objects, samples)
    for system in lab.systems if lab.scenarios.has_thin_link else ():
        with surviving(f"the thin link; {system.title}"):
            on_thin_link(lab, system, samples)
    return samples
