"""The gRPC clients of scripts/wan --stress: many leases, many watches, and a large put.

Each runs in a process of its own, so that it does not hold up the thread that delays packets.
"""

import asyncio
import contextlib
import dataclasses
import math
import os
import time

from lib import rpc
from lib.clients import ERRORS, Address, RequestFailed
from lib.http2 import Connection

# As in etcd's Go client: how often it sends the keepalives that are due, and how long it waits before it reconnects.
KEEPALIVE_TICK_SECONDS = 0.5
GRANTS_AT_ONCE, GRANT_SECONDS_MAX = 500, 20
STEP_SECONDS_MAX = 60
# Both stores may size their flow-control windows by what a connection has carried.
WARM_UP_PUTS = 3


class LeaseHolder:
    """One client with one keepalive stream. As etcd's Go client does, it renews a lease a third of its TTL after the last response."""

    def __init__(self, address: Address, ttl: int) -> None:
        self.address, self.ttl = address, ttl
        # When each lease was last granted or renewed. A lost lease is removed.
        self.renewed: dict[int, float] = {}

    async def run(self) -> None:
        while True:
            with (
                contextlib.suppress(*ERRORS),
                contextlib.closing(await Connection.open(self.address)) as connection,
                contextlib.closing(rpc.Call(connection, "Lease/LeaseKeepAlive")) as call,
            ):
                sending = asyncio.create_task(self.send(call))
                try:
                    while True:
                        response = await call.receive()
                        if response.TTL <= 0:
                            self.renewed.pop(response.ID, None)
                        elif response.ID in self.renewed:
                            self.renewed[response.ID] = time.monotonic()
                finally:
                    sending.cancel()
            await asyncio.sleep(KEEPALIVE_TICK_SECONDS)

    async def send(self, call: rpc.Call) -> None:
        while True:
            self.lose_overdue()
            due = time.monotonic() - self.ttl / 3
            await call.send([{"ID": lease} for lease, renewed in self.renewed.items() if renewed <= due])
            await asyncio.sleep(KEEPALIVE_TICK_SECONDS)

    def lose_overdue(self) -> None:
        overdue = time.monotonic() - self.ttl
        for lease in [lease for lease, renewed in self.renewed.items() if renewed < overdue]:
            del self.renewed[lease]


@dataclasses.dataclass(frozen=True)
class LeaseResult:
    lost: int
    # When all leases were granted and when the run ended, on the monotonic clock.
    window: tuple[float, float]
    client_cores: float


async def keep_leases(leader: Address, follower: Address, leases: int, clients: int, ttl: int, seconds: float) -> LeaseResult:
    """A lease is lost if the leader no longer lists it, or if its client had no response for a whole TTL.

    A store that cannot grant all leases in time loses the others too, so that its overload is a result and not an error.
    """
    holders = [LeaseHolder(follower, ttl) for _ in range(clients)]
    numbers = iter(range(1, leases + 1))
    with contextlib.closing(await Connection.open(leader)) as connection:

        async def grant() -> None:
            for lease in numbers:
                while not await try_grant(connection, lease, ttl):
                    await asyncio.sleep(KEEPALIVE_TICK_SECONDS)
                holders[lease % clients].renewed[lease] = time.monotonic()

        tasks = []
        for holder in holders:
            tasks.append(asyncio.create_task(holder.run()))
            # Independent clients do not tick together.
            await asyncio.sleep(KEEPALIVE_TICK_SECONDS / clients)
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(asyncio.gather(*(grant() for _ in range(GRANTS_AT_ONCE))), GRANT_SECONDS_MAX)
        started, cpu = time.monotonic(), time.process_time()
        await asyncio.sleep(seconds)
        ended, cpu = time.monotonic(), time.process_time() - cpu
        for holder, task in zip(holders, tasks):
            holder.lose_overdue()
            task.cancel()
        async with asyncio.timeout(STEP_SECONDS_MAX):
            listed = {lease.ID for lease in (await rpc.unary(connection, "Lease/LeaseLeases", {})).leases}
    kept = sum(lease in listed for holder in holders for lease in holder.renewed)
    return LeaseResult(leases - kept, (started, ended), cpu / (ended - started))


async def try_grant(connection: Connection, lease: int, ttl: int) -> bool:
    try:
        await rpc.unary(connection, "Lease/LeaseGrant", {"ID": lease, "TTL": ttl})
    except (rpc.Refused, rpc.Unavailable):
        return False
    except RequestFailed as error:
        # An attempt that timed out has granted it.
        if "already exists" not in str(error):
            raise
    return True


async def start_watches(member: Address, watches: int, samples: int, seconds_max: float) -> list[float]:
    """Milliseconds until all watches of a new stream are created. The list ends with infinity if that took over `seconds_max`."""
    times: list[float] = []
    keys = [b"watched/%06d" % number for number in range(watches)]
    with contextlib.closing(await Connection.open(member)) as connection:
        await rpc.unary(connection, "KV/Range", {"key": keys[0]})
        for _ in range(samples):
            with contextlib.closing(rpc.Call(connection, "Watch/Watch")) as call:
                started = time.perf_counter()
                try:
                    async with asyncio.timeout(seconds_max):
                        await call.send({"create_request": {"key": key}} for key in keys)
                        responses = [await call.receive() for _ in keys]
                except TimeoutError:
                    return [*times, math.inf]
                times.append((time.perf_counter() - started) * 1000)
                if len({response.watch_id for response in responses if response.created and not response.canceled}) != watches:
                    raise RequestFailed(f"not all of {watches} watches were created")
                async with asyncio.timeout(STEP_SECONDS_MAX):
                    await rpc.unary(connection, "KV/Put", {"key": keys[-1]})
                    if [event.kv.key for event in (await call.receive()).events] != keys[-1:]:
                        raise RequestFailed("the last watch did not deliver the put of its key")
    return times


async def put_large(member: Address, value_bytes: int, samples: int) -> list[float]:
    """Milliseconds of each put on one connection."""
    times = []
    with contextlib.closing(await Connection.open(member)) as connection:
        for _ in range(WARM_UP_PUTS + samples):
            request, started = {"key": b"large", "value": os.urandom(value_bytes)}, time.perf_counter()
            async with asyncio.timeout(STEP_SECONDS_MAX):
                await rpc.unary(connection, "KV/Put", request)
            times.append((time.perf_counter() - started) * 1000)
    return times[WARM_UP_PUTS:]
