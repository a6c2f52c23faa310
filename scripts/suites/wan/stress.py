"""scripts/wan --stress: many leases and watches, a large put and network cuts, for etcd and Quorate in one run."""

import asyncio
import contextlib
import dataclasses
import itertools
import math
import multiprocessing
import statistics
import time
from collections.abc import Callable, Coroutine, Iterator
from multiprocessing.pool import AsyncResult
from pathlib import Path
from typing import Any, TypeVar

import report
from cluster import Failure, Processes, say
from lib import packages
from lib.clients import ERRORS, Grpc
from lib.stores import (
    PEER_PORT,
    PROXY_PORT,
    Cluster,
    EtcdStore,
    Member,
    Store,
    members_of,
)
from links import Links

from suites.wan import bursts, cuts
from suites.wan.request_times import REST_SECONDS

LEASES, TTL_SECONDS, LEASE_CLIENTS = 10_000, 10, (1, 250)
# A lease that is never renewed expires within this time, and a kept one is renewed four times.
LEASE_SECONDS = 16
IDLE_PUTS = 15
# Longer than the leases' whole run, so that a put that never succeeds beside them is a result.
PUT_SECONDS_MAX = 120
WATCHES, WATCH_SECONDS_MAX = 1_000, 5.0
LARGE_BYTES, CLIENT_RTT_MS = 1_400_000, 100.0
CUT_SECONDS = (0.5, 1.45, 5.0, 30.0)

# The goals. The factor on etcd's large put allows for noise.
BUSY_PUT_OF_IDLE, WATCH_ROUND_TRIPS, RESUME_MS, LARGE_PUT_OF_ETCD = 1.2, 3, 1_000, 1.2

T = TypeVar("T")


@dataclasses.dataclass(frozen=True)
class Plan:
    # etcd comes first.
    stores: list[Store]
    kinds: list[str]
    rtt_ms: float
    samples: int
    cut_seconds: list[float]
    folder: Path


@dataclasses.dataclass(frozen=True)
class Figure:
    """One cell of the table. The goal is met if `value` is at most `limit`, or at most `of_etcd` times etcd's value."""

    row: str
    text: str
    value: float = 0
    goal: str = "–"
    limit: float | None = None
    of_etcd: float | None = None


def run_client(client: Callable[..., Coroutine[Any, Any, T]], *arguments: object) -> T:
    return asyncio.run(client(*arguments))


@contextlib.contextmanager
def in_process(client: Callable[..., Coroutine[Any, Any, T]], *arguments: object) -> Iterator["AsyncResult[T]"]:
    # Not forked, because the delay runs on a thread.
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        yield pool.apply_async(run_client, (client, *arguments))


def bounded(ms: float, seconds_max: float) -> str:
    return report.figure(ms) if ms < math.inf else f"over {seconds_max * 1000:,.0f}"


def leader_and_follower(cluster: Cluster) -> tuple[Member, Member]:
    leader = cluster.settle()
    time.sleep(REST_SECONDS)
    return leader, next(member for member in cluster.members if member != leader)


def put_times(member: Member, is_done: Callable[[int], bool]) -> list[tuple[float, float]]:
    """When each put started, and the milliseconds until it was acknowledged. A put that fails is sent again."""
    times: list[tuple[float, float]] = []
    started = time.monotonic()
    while not is_done(len(times)):
        try:
            with contextlib.closing(Grpc(member.client)) as client:
                while not is_done(len(times)):
                    client.put(b"stress")
                    times.append((started, (time.monotonic() - started) * 1000))
                    started = time.monotonic()
            return times
        except ERRORS as error:
            if time.monotonic() - started > PUT_SECONDS_MAX:
                raise Failure(f"no put at {member.name} succeeded in {PUT_SECONDS_MAX} s: {error}") from error
            time.sleep(bursts.KEEPALIVE_TICK_SECONDS)
    return [*times, (started, (time.monotonic() - started) * 1000)]


def measure_leases(plan: Plan, store: Store, folder: Path) -> Iterator[Figure]:
    for clients in LEASE_CLIENTS:
        with cuts.network(store, plan.rtt_ms, folder / str(clients)) as network:
            leader, follower = leader_and_follower(network.cluster)
            idle = statistics.median(ms for _, ms in put_times(follower, lambda count: count == IDLE_PUTS))
            began, cpu = time.monotonic(), time.process_time()
            with in_process(bursts.keep_leases, leader.client, follower.client, LEASES, clients, TTL_SECONDS, LEASE_SECONDS) as running:
                puts = put_times(follower, lambda _: running.ready())
                result = running.get()
            delay_cores = (time.process_time() - cpu) / (time.monotonic() - began)
            network.cluster.require_running()
        busy = sorted(ms for started, ms in puts if result.window[0] < started + ms / 1000 and started < result.window[1])
        median, p99 = statistics.median(busy), busy[len(busy) * 99 // 100]
        load = f"{LEASES:,} leases of {clients} client{'s' if clients > 1 else ''}"
        yield Figure(f"{load}: lost", f"{result.lost:,}", result.lost, "0", limit=0)
        text = f"{report.figure(idle)} → {report.figure(median)} ({report.figure(p99)})"
        yield Figure(f"{load}: put, idle p50 → p50 (p99), ms", text, median, f"p50 ≤ {BUSY_PUT_OF_IDLE} × idle", BUSY_PUT_OF_IDLE * idle)
        yield Figure(f"{load}: cores used by the clients / the delay", f"{result.client_cores:.2f} / {delay_cores:.2f}")


def measure_watches(plan: Plan, store: Store, folder: Path) -> Iterator[Figure]:
    with cuts.network(store, plan.rtt_ms, folder) as network:
        _, follower = leader_and_follower(network.cluster)
        with in_process(bursts.start_watches, follower.client, WATCHES, plan.samples, WATCH_SECONDS_MAX) as running:
            times = running.get()
    ms = math.inf if math.inf in times else statistics.median(times)
    goal, limit = f"≤ {WATCH_ROUND_TRIPS} round trips", WATCH_ROUND_TRIPS * plan.rtt_ms
    yield Figure(f"start of {WATCHES:,} watches on one stream, p50 ms", bounded(ms, WATCH_SECONDS_MAX), ms, goal, limit)


def measure_large_put(plan: Plan, store: Store, folder: Path) -> Iterator[Figure]:
    members = [dataclasses.replace(member, zone="near", advertised_port=PEER_PORT) for member in members_of(cuts.ZONES)]
    delays = dict.fromkeys(itertools.permutations(("near", "far")), CLIENT_RTT_MS / 2000)
    with contextlib.closing(Links(delays)) as links, Processes(folder) as processes:
        cluster = Cluster(store, members, 0, processes)
        cluster.launcher.launch_all()
        leader = cluster.settle()
        links.serve((leader.host, PROXY_PORT), leader.client, "near", lambda *_: "far")
        with in_process(bursts.put_large, (leader.host, PROXY_PORT), LARGE_BYTES, plan.samples) as running:
            ms = statistics.median(running.get())
        cluster.kill()
    row = f"put of {LARGE_BYTES / 1e6:g} MB from a client {CLIENT_RTT_MS:g} ms away, p50 ms"
    yield Figure(row, report.figure(ms), ms, f"≤ {LARGE_PUT_OF_ETCD} × etcd's", of_etcd=LARGE_PUT_OF_ETCD)


def measure_cuts(plan: Plan, store: Store, folder: Path) -> Iterator[Figure]:
    with cuts.network(store, plan.rtt_ms, folder) as network:
        for only_leader, seconds in itertools.product((True, False), plan.cut_seconds):
            times = cuts.resume_ms(network, only_leader, seconds)
            how = "cut" if network.drops_packets else "stall (no packet dropped)"
            row = f"{how} of {'the leader' if only_leader else 'all links'} for {seconds:g} s: ms to a put at the first / last member"
            text = " / ".join(bounded(ms, cuts.RESUME_SECONDS_MAX) for ms in (min(times), max(times)))
            yield Figure(row, text, max(times), f"last ≤ {RESUME_MS:,}", RESUME_MS)


MEASUREMENTS = {"leases": measure_leases, "watches": measure_watches, "large-put": measure_large_put, "cuts": measure_cuts}


def measure(plan: Plan) -> dict[str, dict[Store, Figure]]:
    """One cluster runs at a time."""
    results: dict[str, dict[Store, Figure]] = {}
    for kind, (number, store) in itertools.product(plan.kinds, enumerate(plan.stores)):
        say(f"{store.title}: {kind}")
        folder = plan.folder / f"{kind}-store{number}"
        try:
            for figure in MEASUREMENTS[kind](plan, store, folder):
                say(f"    {figure.row}: {figure.text}")
                results.setdefault(figure.row, {})[store] = figure
        except ERRORS as error:
            raise Failure(f"{store.title}: {kind}: {error!r}; logs in {folder}") from error
    return results


def is_met(figures: dict[Store, Figure]) -> bool | None:
    """Whether Quorate meets the goal of a row; None if the row has no goal."""
    etcd = next(figure for store, figure in figures.items() if isinstance(store, EtcdStore))
    ours = [(figure.value, figure.of_etcd * etcd.value if figure.of_etcd else figure.limit) for figure in figures.values() if figure is not etcd]
    verdicts = [value <= limit for value, limit in ours if limit is not None]
    return all(verdicts) if verdicts else None


def run(plan: Plan) -> bool:
    """Prints the table and how it was measured. Returns whether every goal is met."""
    packages.install_grpc()
    started, machine = time.monotonic(), report.machine(plan.folder)
    results = measure(plan)
    verdicts = {row: met for row, figures in results.items() if (met := is_met(figures)) is not None}
    words = {True: "yes", False: "**no**", None: "–"}
    rows = [
        [row, *(figures[store].text for store in plan.stores), figures[plan.stores[0]].goal, words[verdicts.get(row)]]
        for row, figures in results.items()
    ]
    table = report.table([f"1+1+1 members, {plan.rtt_ms:g} ms", *(store.title for store in plan.stores), "goal", "met"], rows)
    timers = dict.fromkeys(f"`{' '.join(store.timers(plan.rtt_ms))}`" for store in plan.stores)
    lines = [*report.machine_lines(machine, dict.fromkeys(store.version for store in plan.stores)), f"- Timers: {' and '.join(timers)}."]
    print(table, "\n".join(lines), f"{sum(verdicts.values())} of {len(verdicts)} goals are met.", sep="\n\n", flush=True)
    say(f"took {time.monotonic() - started:.0f} s")
    return all(verdicts.values())
