"""scripts/wan --compare: latency and failover of etcd and Quorate in one run, against the goals."""

import contextlib
import dataclasses
import itertools
import os
import statistics
import time
from collections.abc import Iterator
from pathlib import Path

import report
from cluster import Failure, say

from wanlib import failover
from wanlib.calibration import calibrate
from wanlib.clients import ERRORS
from wanlib.stores import (
    Cluster,
    EtcdStore,
    Member,
    QuorateStore,
    Store,
    members_of,
    proxied,
)

OPERATIONS, FAULTS = ("put", "get"), ("kill", "freeze")
PROTOCOLS = ("HTTP", "gRPC")
# After a change of the leader: time to open connections and to obtain a read lease.
REST_SECONDS = 1.0
# Requests that open connections, and are not counted.
WARM_UP_REQUESTS = 1

# The goals. A put at the leader is to take the same as etcd's; the factor allows for noise.
LEADER_PUT_OF_ETCD, FOLLOWER_PUT_OF_LEADER = 1.05, 1.15
LEASE_READ_MS, ROUND_TRIP_SLACK_MS = 2, 5
# By fault and round trip: Quorate's outage is to be at most this fraction of etcd's, with read leases off.
OUTAGE_OF_ETCD = {("kill", 50.0): (1, 3), ("kill", 2.0): (1, 5), ("freeze", 50.0): (3, 4)}

Zones = tuple[int, ...]


@dataclasses.dataclass(frozen=True)
class Plan:
    stores: list[Store]
    kinds: list[str]
    # Zones and round trips in milliseconds.
    latency_setups: list[tuple[Zones, float]]
    failover_setups: list[tuple[Zones, float]]
    samples: int
    repeat: int
    folder: Path


@dataclasses.dataclass(frozen=True)
class Case:
    """One row of the table. Failover rows have no members and no protocol."""

    zones: Zones
    rtt_ms: float
    kind: str
    leader: str = ""
    member: str = ""
    protocol: str = ""


# Milliseconds of each request or failover.
Results = dict[Case, dict[Store, list[float]]]


def request_times(cluster: Cluster, member: Member, protocol: str, kinds: list[str], samples: int) -> Iterator[tuple[str, list[float]]]:
    """Requests one after another on one connection. All must succeed, and each get must return the last put."""
    with contextlib.closing(cluster.store.client(protocol, member)) as client:
        value = os.urandom(16).hex().encode()
        client.put(value)
        for kind in kinds:
            times = []
            for _ in range(WARM_UP_REQUESTS + samples):
                started = time.perf_counter()
                if kind == "put":
                    client.put(value)
                elif not client.get().endswith(value):
                    raise Failure(f"{cluster.store.title}: a get at {member.name} over {protocol} missed the last put")
                times.append((time.perf_counter() - started) * 1000)
            yield kind, times[WARM_UP_REQUESTS:]


def measure_latency(plan: Plan, cluster: Cluster, zones: Zones, results: Results) -> None:
    # One leader for each size of zone: the others are symmetric.
    for size in dict.fromkeys(zones):
        leader = cluster.settle(cluster.members[sum(zones[: zones.index(size)])])
        time.sleep(REST_SECONDS)
        term = cluster.status(leader)["raftTerm"]
        say(f"    requests, with {leader.name} as the leader")
        for member, protocol in itertools.product(cluster.members, PROTOCOLS):
            # Gets at the followers of larger clusters would add a minute.
            kinds = [kind for kind in OPERATIONS if kind in plan.kinds and (kind == "put" or member == leader or sum(zones) <= 3)]
            for kind, times in request_times(cluster, member, protocol, kinds, plan.samples) if kinds else ():
                results.setdefault(Case(zones, cluster.rtt_ms, kind, leader.name, member.name, protocol), {})[cluster.store] = times
        if cluster.status(leader)["raftTerm"] != term:
            raise Failure(f"{cluster.store.title} had an election during the requests; is the machine overloaded?")


def measure_failover(plan: Plan, cluster: Cluster, zones: Zones, results: Results) -> None:
    for fault in (fault for fault in FAULTS if fault in plan.kinds):
        outages = [failover.outage_ms(cluster, fault) for _ in range(plan.repeat)]
        say(f"    {fault}: {', '.join(f'{ms:.0f}' for ms in outages)} ms")
        results.setdefault(Case(zones, cluster.rtt_ms, fault), {})[cluster.store] = outages


def measure(plan: Plan) -> Results:
    """One cluster runs at a time."""
    results: Results = {}
    for setup, (number, store) in itertools.product(dict.fromkeys(plan.latency_setups + plan.failover_setups), enumerate(plan.stores)):
        zones, rtt_ms = setup
        say(f"{store.title}: {layout(zones)}, {rtt_ms:g} ms")
        folder = plan.folder / f"{layout(zones)}-{rtt_ms:g}ms-store{number}"
        try:
            with proxied(store, zones, rtt_ms, folder) as (cluster, _):
                if setup in plan.latency_setups:
                    measure_latency(plan, cluster, zones, results)
                if setup in plan.failover_setups:
                    measure_failover(plan, cluster, zones, results)
        except ERRORS as error:
            raise Failure(f"{store.title}: {error}; logs in {folder}") from error
    return results


def layout(zones: Zones) -> str:
    return "+".join(map(str, zones))


def title(case: Case) -> str:
    if case.kind in FAULTS:
        return "no write succeeds after " + ("`kill -9` of the leader" if case.kind == "kill" else "the leader freezes")
    zone = {member.name: member.zone for member in members_of(case.zones)}
    where = "the leader" if case.member == case.leader else f"follower {case.member}"
    if case.member != case.leader and zone[case.member] == zone[case.leader]:
        where += " (the leader's zone)"
    return f"{'put' if case.kind == 'put' else 'linearizable get'} at {where}, {case.protocol}"


def setup_title(case: Case) -> str:
    text = f"{layout(case.zones)}, {case.rtt_ms:g} ms"
    if case.leader and len(set(case.zones)) > 1:
        zone = [member.zone for member in members_of(case.zones) if member.name == case.leader]
        size = sum(member.zone in zone for member in members_of(case.zones))
        text += ", leader " + ("alone" if size == 1 else f"in a zone of {size}")
    return text


def goal(case: Case, results: Results) -> tuple[str, dict[Store, float]]:
    """The goal of a row, and the limit in milliseconds for each store that it applies to."""
    etcd = next(statistics.median(times) for store, times in results[case].items() if isinstance(store, EtcdStore))
    ours = [store for store in results[case] if isinstance(store, QuorateStore)]
    if case.kind in FAULTS:
        if not (fraction := OUTAGE_OF_ETCD.get((case.kind, case.rtt_ms))):
            return "–", {}
        limit = etcd * fraction[0] / fraction[1]
        return "≤ {}/{} of etcd's, without read leases".format(*fraction), {store: limit for store in ours if not store.read_leases}
    if case.kind == "put" and case.member == case.leader:
        return f"≤ {LEADER_PUT_OF_ETCD} × etcd's", dict.fromkeys(ours, LEADER_PUT_OF_ETCD * etcd)
    if case.kind == "put":
        at_leader = results[dataclasses.replace(case, member=case.leader)]
        limits: dict[Store, float] = {store: FOLLOWER_PUT_OF_LEADER * statistics.median(at_leader[store]) for store in ours}
        return f"≤ {FOLLOWER_PUT_OF_LEADER} × a put at the leader", limits
    if case.member == case.leader:
        return f"≤ {LEASE_READ_MS}, with read leases", {store: LEASE_READ_MS for store in ours if store.read_leases}
    return f"≤ one round trip + {ROUND_TRIP_SLACK_MS}", dict.fromkeys(ours, case.rtt_ms + ROUND_TRIP_SLACK_MS)


def table(plan: Plan, results: Results) -> tuple[str, list[bool]]:
    """The table, and for each goal that was measured whether it is met."""
    rows, verdicts = [], []
    kinds = OPERATIONS + FAULTS
    order = sorted(results, key=lambda case: (case.kind in FAULTS, case.zones, case.leader, kinds.index(case.kind), case.member != case.leader))
    for case in order:
        medians = {store: statistics.median(times) for store, times in results[case].items()}
        cells = [report.figure(medians[store]) for store in plan.stores]
        if case.kind in FAULTS and plan.repeat > 1:
            cells = [f"{cell} ({report.spread(results[case][store])})" for cell, store in zip(cells, plan.stores)]
        text, limits = goal(case, results)
        verdict = "–"
        if limits:
            verdicts.append(all(medians[store] <= limit for store, limit in limits.items()))
            verdict = "yes" if verdicts[-1] else "**no**"
        rows.append([setup_title(case), title(case), *cells, text, verdict])
    return report.table(["zones, round trip", "p50, ms", *(store.title for store in plan.stores), "goal", "met"], rows), verdicts


def run(plan: Plan) -> bool:
    """Prints the table and how it was measured. Returns whether every goal is met."""
    started, machine = time.monotonic(), report.machine(plan.folder)
    round_trips = list(dict.fromkeys(rtt_ms for _, rtt_ms in plan.latency_setups + plan.failover_setups))
    notes = [calibrate(rtt_ms) for rtt_ms in round_trips]
    text, verdicts = table(plan, measure(plan))
    for rtt_ms in round_trips:
        timers = dict.fromkeys(f"`{' '.join(store.timers(rtt_ms))}`" for store in plan.stores)
        notes.append(f"Timers at {rtt_ms:g} ms: {' and '.join(timers)}.")
    if plan.latency_setups:
        notes.append(f"Requests: one client, median of {plan.samples}. HTTP is Quorate's own API, and etcd's JSON gateway.")
    if plan.failover_setups:
        timeout = max(failover.timeout_seconds(rtt_ms) for rtt_ms in round_trips)
        notes.append(
            f"Failover: median (range) of {plan.repeat}, from the signal to the first acknowledged put that started after it. A put starts "
            f"every {failover.INTERVAL_SECONDS * 1000:g} ms at a surviving member's JSON gateway, with a timeout of {timeout:g} s."
        )
    lines = report.machine_lines(machine, dict.fromkeys(store.version for store in plan.stores)) + [f"- {note}" for note in notes]
    print(text, "\n".join(lines), f"{sum(verdicts)} of {len(verdicts)} goals are met.", sep="\n\n", flush=True)
    say(f"took {time.monotonic() - started:.0f} s")
    return all(verdicts)
