"""scripts/wan --local-reads: Quorate with read leases only beside Quorate with local reads, against the goals."""

import contextlib
import dataclasses
import itertools
import os
import queue
import random
import re
import signal
import statistics
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import report
from cluster import Failure, say
from lib import failover
from lib.clients import ERRORS, Client, Http
from lib.stores import SETTLE_SECONDS_MAX, Cluster, Member, QuorateStore, proxied
from lib.waiting import Waiter

from suites.wan.calibration import calibrate
from suites.wan.request_times import PROTOCOLS, REST_SECONDS, request_times

READS_PER_SECOND, WRITES_PER_SECOND = 50, 10
IDLE_SECONDS, BUSY_SECONDS = 2, 10
PUT_SAMPLES = 21
FAULTS = {signal.SIGTERM: "SIGTERM to a reader", signal.SIGKILL: "`kill -9` of a reader", signal.SIGSTOP: "a reader freezes and thaws"}
# Puts go on for this long after each signal. That covers the expiry of a grant, and a new grant after a thaw.
OBSERVE_SECONDS = 3.0

# The goals. At 50 ms, the two in round trips are 40 ms and 85 ms. The factor for the leader allows for noise.
READ_MS, READ_P99_ROUND_TRIPS = 2, 0.8
LEADER_PUT_OF_BASELINE = 1.05
FOLLOWER_PUT_ROUND_TRIPS, FOLLOWER_PUT_SLACK_MS = 1.5, 10
GAP_MS_MAX = 1000


@dataclasses.dataclass(frozen=True)
class Measurement:
    """One cell of the table. With local reads, `value` is to be at most `limit`."""

    title: str
    value: float
    limit: float
    # The limit is a multiple of the value without local reads.
    relative: bool = False


class OpenLoop:
    """Requests of one kind at one member. Each starts on schedule on an idle connection, so a slow one hides no others."""

    def __init__(self, cluster: Cluster, member: Member, protocol: str, writes: bool = False) -> None:
        self.connect = lambda: cluster.store.client(protocol, member)
        self.writes = writes
        self.idle: queue.LifoQueue[Client] = queue.LifoQueue()
        self.times_ms: list[float] = []

    def schedule(self, seconds: int) -> list[float]:
        """Reads start at random times, so that they have no fixed phase to the writes."""
        if self.writes:
            return [number / WRITES_PER_SECOND for number in range(seconds * WRITES_PER_SECOND)]
        return [random.uniform(0, seconds) for _ in range(seconds * READS_PER_SECOND)]

    def request(self) -> None:
        try:
            client = self.idle.get_nowait()
        except queue.Empty:
            client = self.connect()
        try:
            started = time.perf_counter()
            if self.writes:
                client.put(b"background")
            else:
                client.get()
            self.times_ms.append((time.perf_counter() - started) * 1000)
        finally:
            self.idle.put(client)

    def close(self) -> None:
        while not self.idle.empty():
            self.idle.get().close()


def run_loops(loops: list[OpenLoop], seconds: int) -> None:
    """Runs the loops together. Every request must succeed."""
    schedule = sorted(((offset, loop) for loop in loops for offset in loop.schedule(seconds)), key=lambda start: start[0])
    # The pool starts threads on demand, so no request waits for one.
    with contextlib.ExitStack() as stack, ThreadPoolExecutor(len(schedule)) as pool:
        for loop in loops:
            stack.callback(loop.close)
        started, requests = time.monotonic(), []
        for offset, loop in schedule:
            time.sleep(max(0, started + offset - time.monotonic()))
            requests.append(pool.submit(loop.request))
        for request in requests:
            request.result()


def local_reads(member: Member) -> int:
    with contextlib.closing(Http(member.client)) as client:
        found = re.search(rb"^quorate_raft_local_reads_total (\d+)", client.request("GET", "/metrics"), re.MULTILINE)
    return int(found[1]) if found else 0


def settle(cluster: Cluster, with_grants: bool) -> None:
    """Makes the first member the leader, and waits for grants. The counter rises even at an idle follower that has one."""
    cluster.settle(cluster.members[0])
    if with_grants:
        before = [(member, local_reads(member)) for member in cluster.members[1:]]
        waiter = Waiter(SETTLE_SECONDS_MAX, check=cluster.require_running, logs=cluster.processes.folder)
        waiter.until("every follower has a grant", lambda: all(local_reads(member) > count for member, count in before))


def measure_requests(cluster: Cluster) -> Iterator[Measurement]:
    leader, follower = cluster.members[0], cluster.members[-1]
    idle, busy, at_leader = ({protocol: OpenLoop(cluster, member, protocol) for protocol in PROTOCOLS} for member in (follower, follower, leader))
    run_loops(list(idle.values()), IDLE_SECONDS)
    run_loops([*busy.values(), *at_leader.values(), OpenLoop(cluster, leader, "HTTP", writes=True)], BUSY_SECONDS)
    load = f"{WRITES_PER_SECOND} writes/s"
    for title, loops in (("a follower, no writes", idle), (f"a follower, {load}", busy), (f"the leader, {load}", at_leader)):
        for protocol, loop in loops.items():
            yield Measurement(f"read at {title}, {protocol}: p50, ms", statistics.median(loop.times_ms), READ_MS)
            if loops is busy:
                p99 = statistics.quantiles(loop.times_ms, n=100)[-1]
                yield Measurement(f"read at {title}, {protocol}: p99, ms", p99, READ_P99_ROUND_TRIPS * cluster.rtt_ms)

    def put_ms(member: Member) -> float:
        return statistics.median(dict(request_times(cluster, member, "HTTP", ["put"], PUT_SAMPLES))["put"])

    yield Measurement("write at the leader: p50, ms", put_ms(leader), LEADER_PUT_OF_BASELINE, relative=True)
    yield Measurement("write at a follower: p50, ms", put_ms(follower), FOLLOWER_PUT_ROUND_TRIPS * cluster.rtt_ms + FOLLOWER_PUT_SLACK_MS)


def require_fresh_reads(cluster: Cluster) -> None:
    """A read at each member must return the write that another member has just acknowledged."""
    for protocol in PROTOCOLS:
        with contextlib.ExitStack() as stack:
            clients = {member.name: stack.enter_context(contextlib.closing(cluster.store.client(protocol, member))) for member in cluster.members}
            for writer, reader in itertools.permutations(clients, 2):
                value = os.urandom(16).hex().encode()
                clients[writer].put(value)
                if not clients[reader].get().endswith(value):
                    raise Failure(f"{cluster.store.title}: a read at {reader} over {protocol} missed a write acknowledged at {writer}")


def gap_threshold_ms(rtt_ms: float) -> float:
    """A shorter time between two acknowledged writes is not counted as a gap."""
    return max(150, 3 * rtt_ms)


def measure_fault(cluster: Cluster, reader: Member, fault: signal.Signals) -> Iterator[Measurement]:
    """Signals a follower while the other members take puts. The follower runs again afterwards."""
    process = cluster.process(reader)
    others = [member for member in cluster.members if member != reader]
    with contextlib.closing(failover.Writers(others, GAP_MS_MAX / 1000 + failover.timeout_seconds(cluster.rtt_ms))) as writers:

        def write_for(seconds: float) -> float:
            deadline = time.monotonic() + seconds
            while time.monotonic() < deadline:
                writers.step()
            return time.monotonic()

        signalled = write_for(random.uniform(*failover.WARM_UP_SECONDS))
        try:
            process.send_signal(fault)
            ended = write_for(OBSERVE_SECONDS)
        finally:
            process.send_signal(signal.SIGCONT)
        if fault == signal.SIGSTOP:
            ended = write_for(OBSERVE_SECONDS)
    if fault != signal.SIGSTOP:
        Waiter(SETTLE_SECONDS_MAX, logs=cluster.processes.folder).until(f"{reader.name} exits", lambda: process.poll() is not None)
        cluster.launcher.relaunch(reader.name)
    moments = sorted([signalled, ended, *(moment for _, moment in writers.successes if moment > signalled)])
    gaps_ms = [(later - earlier) * 1000 for earlier, later in itertools.pairwise(moments)]
    threshold, graceful = gap_threshold_ms(cluster.rtt_ms), fault == signal.SIGTERM
    yield Measurement(f"{FAULTS[fault]}: longest gap in writes, ms", max(gaps_ms), threshold if graceful else GAP_MS_MAX)
    yield Measurement(f"{FAULTS[fault]}: gaps over {threshold:g} ms", sum(gap > threshold for gap in gaps_ms), 0 if graceful else 1)


def measure(store: QuorateStore, zones: tuple[int, ...], rtt_ms: float, folder: Path) -> list[Measurement]:
    say(f"{store.title}: {'+'.join(map(str, zones))}, {rtt_ms:g} ms")
    try:
        with proxied(store, zones, rtt_ms, folder) as (cluster, _):
            settle(cluster, store.local_reads)
            time.sleep(REST_SECONDS)
            term = cluster.status(cluster.members[0])["raftTerm"]
            measurements = list(measure_requests(cluster))
            require_fresh_reads(cluster)
            if cluster.status(cluster.members[0])["raftTerm"] != term:
                raise Failure(f"{store.title} had an election during the requests; is the machine overloaded?")
            # The followers take turns, because a reader that lags repeatedly waits longer for its next grant.
            for fault, reader in zip(FAULTS, itertools.cycle(reversed(cluster.members[1:]))):
                say(f"    {FAULTS[fault]}")
                settle(cluster, store.local_reads)
                measurements += measure_fault(cluster, reader, fault)
            settle(cluster, store.local_reads)
            require_fresh_reads(cluster)
            cluster.kill()
            return measurements
    except ERRORS as error:
        raise Failure(f"{store.title}: {error}; logs in {folder}") from error


def run(binary: Path, zones: tuple[int, ...], rtt_ms: float, folder: Path) -> bool:
    """Prints the table and how it was measured. Returns whether every goal is met."""
    stores = [QuorateStore(binary, read_leases=True, local_reads=enabled) for enabled in (False, True)]
    started, machine = time.monotonic(), report.machine(folder)
    notes = [
        calibrate(rtt_ms),
        "The leader is in the first zone, and the measured follower in the last. With local reads, every member is a reader.",
        f"Reads: open loop, at random times, {READS_PER_SECOND}/s for each row; {IDLE_SECONDS} s without writes, {BUSY_SECONDS} s with writes at the leader.",
        f"Writes: one HTTP client, median of {PUT_SAMPLES}.",
        f"Gaps: a put starts every {failover.INTERVAL_SECONDS * 1000:g} ms at the other members, until {OBSERVE_SECONDS:g} s after the signal or the thaw.",
        "Before and after the faults, a read at each member returned the write just acknowledged at each other member, over HTTP and gRPC.",
    ]
    rows, verdicts = [], []
    for baseline, local in zip(*(measure(store, zones, rtt_ms, folder / f"store{number}") for number, store in enumerate(stores))):
        verdicts.append(local.value <= local.limit * (baseline.value if local.relative else 1))
        cells = [str(value) if isinstance(value, int) else report.figure(value) for value in (baseline.value, local.value)]
        goal = f"≤ {local.limit:,g}" + (" × without local reads" if local.relative else "")
        rows.append([local.title, *cells, goal, "yes" if verdicts[-1] else "**no**"])
    table = report.table([f"{'+'.join(map(str, zones))}, {rtt_ms:g} ms", *(store.title for store in stores), "goal", "met"], rows)
    lines = report.machine_lines(machine, [stores[0].version]) + [f"- {note}" for note in notes]
    print(table, "\n".join(lines), f"{sum(verdicts)} of {len(verdicts)} goals are met.", sep="\n\n", flush=True)
    say(f"took {time.monotonic() - started:.0f} s")
    return all(verdicts)
