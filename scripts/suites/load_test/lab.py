"""A new cluster for one load, and the checks that apply to every load."""

import asyncio
import base64
import contextlib
import dataclasses
import functools
import random
import time
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import TypeVar

from cluster import Failure, Processes
from lib.clients import ERRORS
from lib.stores import PEER_PORT, Cluster, Member, QuorateStore, members_of

from suites.load_test import memory
from suites.load_test.apis import Api, Http
from suites.load_test.checks import (
    DEADLINE_SECONDS,
    LOAD_ERRORS,
    Check,
    Finding,
    SlowReader,
    Watchers,
    admitted,
    concurrently,
    finding_of,
)
from suites.load_test.memory import Demand
from suites.load_test.monitor import Monitor, Observations, Target, Task, memory_bytes
from suites.load_test.requests import HTTP_LIMITS, MIB, Get, Keys, Put, Record, Watch

# `--rtt` sets the election timeout: 0.5 to 1 s by default, and 1 to 2 s in the short setting, which is for unoptimized builds.
RTT_MS, SHORT_RTT_MS = 10, 100
# The TTL of the leases that the monitor keeps alive.
TTL_SECONDS, SHORT_TTL_SECONDS = 5, 20
LOAD_SECONDS_MAX, SHORT_LOAD_SECONDS_MAX = 900, 180
FILL_WRITERS = 2
# The part of an HTTP refusal that blames readers. etcd's API gives no reason.
READERS_REASON = "responses"

A = TypeVar("A", bound=Api)


@dataclasses.dataclass(frozen=True)
class Settings:
    binary: Path
    is_short: bool
    seed: str
    folder: Path
    in_flight_bytes: int = memory.IN_FLIGHT_BYTES
    flags: Sequence[str] = ()


class Lab:
    """The cluster, the clients and the monitor of one load."""

    def __init__(self, cluster: Cluster, settings: Settings, stack: contextlib.AsyncExitStack) -> None:
        self.cluster, self.settings, self.is_short, self.stack = cluster, settings, settings.is_short, stack
        self.random = random.Random(settings.seed)
        self.leader = cluster.settle()
        self.followers = [member for member in cluster.members if member != self.leader]
        self.term = int(cluster.status(self.leader)["raftTerm"])
        self.token = ""
        self.cap_bytes = self.bound_bytes = memory.CAP_BYTES
        self.monitor: Monitor | None = None
        self.only_reads = False

    def size(self, full: int, short: int) -> int:
        return short if self.is_short else full

    def api(self, kind: type[A], member: Member, token: str | None = None, deadline_seconds: int = DEADLINE_SECONDS) -> A:
        """A new client, with connections of its own."""
        api = kind(member.client, self.token if token is None else token, deadline_seconds)
        self.stack.callback(api.close)
        return api

    def watchers(self, api: Api, watches: Sequence[Watch], pace: SlowReader | None = None) -> Watchers:
        watchers = Watchers(api, watches, pace)
        self.stack.push_async_callback(watchers.aclose)
        return watchers

    def value(self, size: int) -> bytes:
        """Random, because the state store would compress anything else away."""
        return base64.b64encode(self.random.randbytes(size * 3 // 4 + 3))[:size]

    async def fill(self, start: bytes, count: int, value_bytes: int) -> list[Record]:
        """Writes keys that begin with `start`, and returns them in order."""
        api, records = self.api(Http, self.leader), []
        puts = [Put(b"%s%06d" % (start, number), self.value(value_bytes)) for number in range(count)]
        step = min(HTTP_LIMITS.operations, max(1, MIB // value_bytes))
        batches = (puts[first : first + step] for first in range(0, count, step))

        async def write() -> None:
            for batch in batches:
                revision = (await admitted(functools.partial(api.txn, batch))).revision
                records.extend([Record(put.key, put.value, revision) for put in batch])

        await concurrently(*(write() for _ in range(FILL_WRITERS)))
        return sorted(records)

    async def catch_up(self) -> None:
        """Waits until every member has applied all writes."""
        for member in self.cluster.members:
            await admitted(functools.partial(self.api(Http, member).run, Get(Keys(b"settled"))))

    async def observe(self, demand: Demand) -> Monitor:
        """Ends the preparation, and starts the monitor. If the load only reads, every refusal of a small write is due to readers."""
        await self.catch_up()
        targets = [Target(member.name, member.client, self.cluster.process(member).pid) for member in self.cluster.members]
        before = max(memory_bytes(target.pid, "VmHWM") for target in targets)
        self.only_reads, self.bound_bytes = demand.only_reads, memory.bound_bytes(before, self.settings.in_flight_bytes, demand)
        self.monitor = Monitor(Task(targets, self.token, self.cap_bytes, self.size(TTL_SECONDS, SHORT_TTL_SECONDS)))
        self.stack.callback(self.monitor.close)
        return self.monitor

    def exits(self) -> list[Finding]:
        children = self.cluster.processes.children
        return [Finding(Check.EXIT, f"{name} exited with {child.returncode}") for name, child in children if child.poll() is not None]

    async def elections(self) -> list[Finding]:
        """Terms only rise, so one check at the end finds every election."""
        for member in self.cluster.members:
            with contextlib.suppress(*LOAD_ERRORS):
                async with asyncio.timeout(DEADLINE_SECONDS):
                    status = await self.api(Http, member).call("GET", "/v1/status")
                if status["term"] != self.term or (status["role"] == "leader") != (member == self.leader):
                    text = f"{member.name} is {status['role']} in term {status['term']}; {self.leader.name} was the leader in term {self.term}"
                    return [Finding(Check.ELECTION, text)]
        return []


Load = Callable[[Lab], Awaitable[None]]


@dataclasses.dataclass(frozen=True)
class Outcome:
    findings: list[Finding]
    seen: Observations
    leader: str
    peak_bytes: int
    bound_bytes: int
    seconds: float
    # Of the three members, and of the load's clients.
    cpu_seconds: tuple[float, float]


async def judge(load: Load, cluster: Cluster, settings: Settings, started: float) -> Outcome:
    cpu_before = time.process_time()
    async with contextlib.AsyncExitStack() as stack:
        lab, findings = Lab(cluster, settings, stack), []
        try:
            async with asyncio.timeout(lab.size(LOAD_SECONDS_MAX, SHORT_LOAD_SECONDS_MAX)):
                await load(lab)
                await lab.catch_up()
        except LOAD_ERRORS as error:
            findings.append(finding_of(error))
        seen = await asyncio.to_thread(lab.monitor.finish) if lab.monitor else Observations()
        findings += seen.findings + await lab.elections()
        peaks = {name: max(seen.peak_bytes.get(name, 0), memory_bytes(child.pid, "VmHWM")) for name, child in cluster.processes.children}
        cpu_seconds = cluster.processes.cpu_seconds(), time.process_time() - cpu_before
        findings += lab.exits()
    if refusals := [text for text in seen.refusals if lab.only_reads or READERS_REASON in text]:
        findings.append(Finding(Check.REFUSED, f"{len(refusals):,} small puts, first at {refusals[0]}"))
    bound = lab.bound_bytes
    findings += [Finding(Check.MEMORY, f"{name} took {peak // MIB:,} MiB; the bound is {bound // MIB:,} MiB") for name, peak in peaks.items() if peak > bound]
    return Outcome(findings, seen, lab.leader.name, max(peaks.values()), bound, time.monotonic() - started, cpu_seconds)


def run_load(load: Load, settings: Settings) -> Outcome:
    started = time.monotonic()
    members = [dataclasses.replace(member, zone="dc1", advertised_port=PEER_PORT) for member in members_of([3])]
    flags = [*memory.flags(settings.in_flight_bytes), *settings.flags]
    store = QuorateStore(settings.binary, read_leases=False, extra_flags=flags)
    with Processes(settings.folder) as processes:
        cluster = Cluster(store, members, SHORT_RTT_MS if settings.is_short else RTT_MS, processes)
        try:
            cluster.launcher.launch_all()
            return asyncio.run(judge(load, cluster, settings, started))
        except ERRORS as error:
            raise Failure(f"the cluster did not start: {error}; logs in {settings.folder}") from error
        finally:
            cluster.kill()
