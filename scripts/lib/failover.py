"""Measures how long no write succeeds after the leader is killed or frozen.

One client serves for both stores. It starts a put at a fixed interval, at the surviving members in turn, without waiting for
earlier ones. A put that is stuck at the old leader therefore delays nothing, and the timeout is not what is measured.
"""

import contextlib
import itertools
import math
import os
import random
import signal
import time
from concurrent.futures import ThreadPoolExecutor

from cluster import Failure

from lib.clients import ERRORS, Gateway
from lib.stores import Cluster, Member

INTERVAL_SECONDS = 0.01
# Puts before the fault. The time varies, so that the fault has no fixed phase to the heartbeats.
WARM_UP_SECONDS = (1.0, 1.3)
OUTAGE_SECONDS_MAX = 60
TRIES_MAX = 3


def timeout_seconds(rtt_ms: float) -> float:
    """Long enough for a put that is forwarded over new connections."""
    return max(0.5, rtt_ms / 100)


class Writers:
    """Overlapping puts. `successes` has the start and the end of each that was acknowledged."""

    def __init__(self, members: list[Member], timeout: float) -> None:
        self.timeout = timeout
        self.turns = itertools.cycle(members)
        self.idle: dict[str, list[Gateway]] = {member.name: [] for member in members}
        self.successes: list[tuple[float, float]] = []
        self.pool = ThreadPoolExecutor(2 * math.ceil(timeout / INTERVAL_SECONDS))

    def step(self) -> None:
        self.pool.submit(self.put, next(self.turns))
        time.sleep(INTERVAL_SECONDS)

    def put(self, member: Member) -> None:
        started = time.monotonic()
        try:
            client = self.idle[member.name].pop()
        except IndexError:
            client = Gateway(member.client, self.timeout)
        try:
            client.put(b"failover")
        except ERRORS:
            client.close()
            return
        self.successes.append((started, time.monotonic()))
        self.idle[member.name].append(client)

    def first_success_after(self, moment: float) -> float | None:
        """Only a put that started after the fault counts: the old leader may have committed an earlier one."""
        return min((ended for started, ended in self.successes[:] if started > moment), default=None)

    def close(self) -> None:
        self.pool.shutdown(cancel_futures=True)
        for client in itertools.chain(*self.idle.values()):
            client.close()


def outage_ms(cluster: Cluster, fault: str) -> float:
    """One failover, after `kill` or `freeze`. The old leader runs again afterwards."""
    for _ in range(TRIES_MAX):
        leader = cluster.settle()
        survivors = [member for member in cluster.members if member != leader]
        with contextlib.closing(Writers(survivors, timeout_seconds(cluster.rtt_ms))) as writers:
            warm = time.monotonic() + random.uniform(*WARM_UP_SECONDS)
            while time.monotonic() < warm:
                writers.step()
            if writers.successes and cluster.agreed_leader() == leader:
                return interrupt(cluster, leader, fault, writers)
    raise Failure(f"{cluster.store.title} has no stable leader even without a fault; is the machine overloaded?")


def interrupt(cluster: Cluster, leader: Member, fault: str, writers: Writers) -> float:
    process = cluster.process(leader)
    signalled = time.monotonic()
    try:
        if fault == "kill":
            process.kill()
        else:
            process.send_signal(signal.SIGSTOP)
            # Its threads stop one by one.
            os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
        stopped = time.monotonic()
        while (served := writers.first_success_after(stopped)) is None:
            if time.monotonic() - stopped > OUTAGE_SECONDS_MAX:
                raise Failure(f"{cluster.store.title}: no write succeeded in {OUTAGE_SECONDS_MAX} s; logs in {cluster.processes.folder}")
            writers.step()
    finally:
        if fault == "freeze":
            process.send_signal(signal.SIGCONT)
    if fault == "kill":
        process.wait()
        cluster.launcher.relaunch(leader.name)
    return (served - signalled) * 1000
