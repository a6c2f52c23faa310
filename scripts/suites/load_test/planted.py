"""Tests the checks themselves: plants a fault for each in a real cluster, and expects it to be reported."""

import asyncio
import contextlib
import dataclasses
import functools
import signal
import time

from lib.rpc import Refused

from suites.load_test.apis import Grpc, Http
from suites.load_test.checks import Check, Finding, admitted, concurrently
from suites.load_test.lab import Lab, Outcome, Settings, run_load
from suites.load_test.memory import Demand
from suites.load_test.requests import Event, Get, Keys, Put, Watch

# The monitor stays below this rate, so only the flood makes a member refuse its puts.
RATE_LIMIT, FLOOD_SECONDS = "--client-rate-max=25", 1.0
FREEZE_SECONDS = 0.5


async def disturb(lab: Lab) -> None:
    """A stall, refused writes, a revoked lease, a new leader, and a value that the watcher does not expect."""
    monitor, api = await lab.observe(Demand(only_reads=True)), lab.api(Http, lab.leader)
    await admitted(lambda: api.revoke(monitor.leases[0]))
    deadline = time.monotonic() + FLOOD_SECONDS

    async def flood() -> None:
        while time.monotonic() < deadline:
            with contextlib.suppress(Refused):
                await api.run(Get(Keys(b"key")))

    await concurrently(*(flood() for _ in range(8)))
    frozen = lab.cluster.process(lab.followers[0])
    frozen.send_signal(signal.SIGSTOP)
    try:
        await asyncio.sleep(FREEZE_SECONDS)
    finally:
        frozen.send_signal(signal.SIGCONT)
    await asyncio.to_thread(lab.cluster.settle, lab.followers[1])
    other = lab.api(Grpc, lab.followers[1])
    revision = (await admitted(functools.partial(other.run, Put(b"key", b"planted")))).revision
    await lab.watchers(other, [Watch(Keys(b"key"), revision)]).expect({0: [Event(b"key", b"expected", revision)]})


async def await_nothing(lab: Lab) -> None:
    """An event that never comes, and then a cap and a bound that no member can keep."""
    try:
        await lab.watchers(lab.api(Grpc, lab.leader), [Watch(Keys(b"key"))]).expect({0: [Event(b"key", b"", 1)]}, seconds=0.1)
    finally:
        lab.cap_bytes = 1
        await lab.observe(Demand())
        lab.bound_bytes = 1
        while len(lab.exits()) < len(lab.cluster.members):
            await asyncio.sleep(0.01)


# With a part of each finding's text, where a check can fail in several ways.
EXPECTED = {
    disturb: [(Check.REFUSED, ""), (Check.LEASE, ""), (Check.ELECTION, ""), (Check.WRONG, "planted")],
    await_nothing: [(Check.MISSING, "lack"), (Check.MEMORY, "cap"), (Check.MEMORY, "bound"), (Check.EXIT, "")],
}


def run(settings: Settings) -> Outcome:
    """One fault is planted for each check, and each must be reported."""
    settings = dataclasses.replace(settings, is_short=True, flags=[RATE_LIMIT])
    outcomes = {load: run_load(load, dataclasses.replace(settings, folder=settings.folder / load.__name__)) for load in EXPECTED}
    unnoticed = [
        Finding(check, f"the planted fault was not reported; found instead: {outcomes[load].findings}")
        for load, expected in EXPECTED.items()
        for check, part in expected
        if not any(found.check == check and part in found.text for found in outcomes[load].findings)
    ]
    seen = outcomes[disturb].seen
    if min(max(seen.stall_seconds.values(), default=0), seen.write_seconds) < FREEZE_SECONDS / 5:
        unnoticed.append(Finding(Check.WRONG, f"a member was frozen for {FREEZE_SECONDS} s, but the monitor reports {seen}"))
    return dataclasses.replace(outcomes[disturb], findings=unnoticed, seconds=sum(outcome.seconds for outcome in outcomes.values()))
