"""Observes a cluster during a load: stalls, small writes, leases and memory.

It runs in a process of its own, so that the time that a load takes to check a response is not taken for a stall.
"""

import asyncio
import contextlib
import dataclasses
import itertools
import multiprocessing
import os
import signal
import time
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from cluster import Failure
from lib.clients import Address
from lib.processes import proc_field
from lib.rpc import Refused, Unavailable

from suites.load_test.apis import APIS, Api, Http
from suites.load_test.checks import (
    DEADLINE_SECONDS,
    LOAD_ERRORS,
    Check,
    Finding,
    admitted,
    concurrently,
    finding_of,
)
from suites.load_test.requests import MIB, Put

HEALTH_SECONDS, MEMORY_SECONDS, WRITE_SECONDS, KEEPALIVE_SECONDS = 0.02, 0.02, 0.1, 1.0
# A member's default. Over etcd's API, a write is refused only near its deadline.
WRITE_DEADLINE_SECONDS = 5


@dataclasses.dataclass(frozen=True)
class Target:
    name: str
    address: Address
    pid: int


@dataclasses.dataclass(frozen=True)
class Task:
    targets: list[Target]
    token: str
    cap_bytes: int
    ttl_seconds: int


@dataclasses.dataclass
class Observations:
    findings: list[Finding] = dataclasses.field(default_factory=list)
    # By member: the longest wait for /healthz, which needs one turn of the serving thread and one of Raft's.
    stall_seconds: dict[str, float] = dataclasses.field(default_factory=dict)
    # The longest of those waits on any member, without the time in which its main thread waited for a core.
    net_stall_seconds: float = 0
    # The longest time until a small put was acknowledged, with its retries.
    write_seconds: float = 0
    refusals: list[str] = dataclasses.field(default_factory=list)
    leases: list[int] = dataclasses.field(default_factory=list)
    peak_bytes: dict[str, int] = dataclasses.field(default_factory=dict)


def memory_bytes(pid: int, field: str) -> int:
    """`VmRSS` or `VmHWM` of a process, or 0 if it has exited."""
    return proc_field(pid, "status", field) << 10


def core_wait_seconds(pid: int) -> float:
    """How long the main thread of a process has been ready to run without running; 0 if the kernel does not report it."""
    with contextlib.suppress(OSError):
        return int(Path(f"/proc/{pid}/schedstat").read_text().split()[1]) / 1e9
    return 0


class Probes:
    """The clients of one member."""

    def __init__(self, target: Target, task: Task, seen: Observations, stopping: asyncio.Event) -> None:
        self.target, self.seen, self.stopping = target, seen, stopping
        self.ttl_seconds = task.ttl_seconds
        self.patient = Http(target.address, task.token, DEADLINE_SECONDS)
        self.apis = [api(target.address, task.token, WRITE_DEADLINE_SECONDS) for api in APIS]
        self.lease = 0

    async def grant(self) -> None:
        self.lease = await admitted(lambda: self.patient.grant(self.ttl_seconds))
        self.seen.leases.append(self.lease)

    async def pause(self, seconds: float) -> bool:
        """Sleeps, and returns whether the monitor is still running."""
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self.stopping.wait(), seconds)
        return not self.stopping.is_set()

    async def health(self) -> None:
        while await self.pause(HEALTH_SECONDS):
            core_wait, started = core_wait_seconds(self.target.pid), time.monotonic()
            with contextlib.closing(await self.patient.open("GET", "/healthz")) as response:
                await response.read_all()
            stalls, name, took = self.seen.stall_seconds, self.target.name, time.monotonic() - started
            stalls[name] = max(stalls.get(name, 0), took)
            net = took - max(0, core_wait_seconds(self.target.pid) - core_wait)
            self.seen.net_stall_seconds = max(self.seen.net_stall_seconds, net)

    async def write(self) -> None:
        apis = itertools.cycle(self.apis)
        while await self.pause(WRITE_SECONDS):
            started, api = time.monotonic(), next(apis)
            while not await self.put(api):
                if time.monotonic() - started > DEADLINE_SECONDS:
                    raise Unavailable(f"no small put over {api.name} succeeded in {DEADLINE_SECONDS} s")
                await asyncio.sleep(HEALTH_SECONDS)
            self.seen.write_seconds = max(self.seen.write_seconds, time.monotonic() - started)

    async def put(self, api: Api) -> bool:
        try:
            await api.run(Put(f"monitor/{self.target.name}".encode(), b"small"))
        except Refused as error:
            self.seen.refusals.append(f"{self.target.name}: {error}")
        except Unavailable:
            pass
        else:
            return True
        return False

    async def keep_lease(self) -> None:
        """The last keepalive is sent after the load has ended."""
        for api in itertools.cycle(self.apis):
            is_last = not await self.pause(KEEPALIVE_SECONDS)
            with contextlib.suppress(Refused, Unavailable):
                if not await (self.patient if is_last else api).keep_alive(self.lease):
                    text = f"a lease of {self.ttl_seconds} s is gone, although it was kept alive every {KEEPALIVE_SECONDS:g} s at {self.target.name}"
                    self.seen.findings.append(Finding(Check.LEASE, text))
                    return
                if is_last:
                    return

    async def run(self) -> None:
        try:
            await concurrently(self.health(), self.write(), self.keep_lease())
        except LOAD_ERRORS as error:
            check, text = finding_of(error)
            self.seen.findings.append(Finding(check, f"the monitor at {self.target.name}: {text}"))


async def enforce_cap(targets: list[Target], cap_bytes: int, seen: Observations) -> None:
    """Kills a member above the cap, as the kernel would in a container. A cgroup needs root, and `ulimit -v` counts unused memory."""
    while True:
        for target in targets:
            peak = memory_bytes(target.pid, "VmHWM")
            if seen.peak_bytes.get(target.name, 0) <= cap_bytes < peak:
                os.kill(target.pid, signal.SIGKILL)
                seen.findings.append(Finding(Check.MEMORY, f"{target.name} was killed at the memory cap of {cap_bytes // MIB:,} MiB"))
            seen.peak_bytes[target.name] = max(seen.peak_bytes.get(target.name, 0), peak)
        await asyncio.sleep(MEMORY_SECONDS)


async def observe(pipe: Connection, task: Task) -> None:
    seen, stopping, loop = Observations(), asyncio.Event(), asyncio.get_running_loop()

    def stop() -> None:
        loop.remove_reader(pipe.fileno())
        stopping.set()

    loop.add_reader(pipe.fileno(), stop)
    probes = [Probes(target, task, seen, stopping) for target in task.targets]
    await concurrently(*(one.grant() for one in probes))
    pipe.send(seen.leases)
    capping = asyncio.create_task(enforce_cap(task.targets, task.cap_bytes, seen))
    probing = asyncio.gather(*(one.run() for one in probes))
    await stopping.wait()
    try:
        await asyncio.wait_for(probing, DEADLINE_SECONDS)
    except TimeoutError:
        seen.findings.append(Finding(Check.MISSING, f"a request of the monitor had no response {DEADLINE_SECONDS} s after the load"))
    capping.cancel()
    pipe.send(seen)


def main(pipe: Connection, task: Task) -> None:
    # The parent handles Ctrl-C, and ends this process.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    asyncio.run(observe(pipe, task))


class Monitor:
    """The monitor's process. It observes from its creation until `finish`."""

    def __init__(self, task: Task) -> None:
        context = multiprocessing.get_context("spawn")
        self.pipe, theirs = context.Pipe()
        self.process = context.Process(target=main, args=(theirs, task), daemon=True)
        self.process.start()
        theirs.close()
        self.leases: list[int] = self.receive()

    def receive(self) -> Any:
        with contextlib.suppress(EOFError):
            if self.pipe.poll(2 * DEADLINE_SECONDS):
                return self.pipe.recv()
        raise Failure("the monitor's process failed or hangs; its error, if any, is above")

    def finish(self) -> Observations:
        self.pipe.send(None)
        seen: Observations = self.receive()
        return seen

    def close(self) -> None:
        self.process.kill()
        self.process.join()
