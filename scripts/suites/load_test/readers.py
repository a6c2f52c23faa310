"""Loads of large responses and slow readers."""

import asyncio
import contextlib
import functools
import itertools
import time
from collections.abc import Awaitable, Callable, Sequence

from lib.rpc import Pace, Refused, Unavailable

from suites.load_test.apis import APIS, Api, Gateway, Grpc, Http
from suites.load_test.checks import (
    Check,
    SlowReader,
    Violation,
    Watchers,
    admitted,
    concurrently,
    require_equal,
)
from suites.load_test.lab import Lab
from suites.load_test.memory import Demand
from suites.load_test.monitor import WRITE_DEADLINE_SECONDS
from suites.load_test.requests import (
    RANGE_KEYS_MAX,
    Delete,
    Event,
    Get,
    Keys,
    Put,
    Record,
    Result,
    Watch,
    prefix,
)

LARGE_VALUE_BYTES, TRANSACTIONS, GETS = 1_400_000, 300, 8
# A member that has begun no further response for this long is assumed to be waiting for its readers.
QUIET_SECONDS = 1.5
POLL_SECONDS = 0.05
# Of the responses that were held, this many are read to their end. The others are canceled.
CHECKED_RESPONSES = 4
# A record with a key of 12 bytes and a value of 16, in the gateway's JSON.
SMALL_VALUE_BYTES, SMALL_JSON_BYTES = 16, 120
# A watch stream begins with a small message, which is not yet the response that a reader holds.
WATCH_CREATED_BYTES_MAX = 1_000
# The connections of a gateway load, including the monitor's.
GATEWAY_CONNECTIONS = 24

# Sends a request, reads its response at a pace, and checks it.
Read = Callable[[Pace | None], Awaitable[None]]


class Canceled(Exception):
    """The client no longer wants the response."""


async def until_quiet(progress: Callable[[], int], total: int) -> None:
    """Waits until a count has reached its total, or has stopped rising after its first step."""
    last, changed = 0, time.monotonic()
    while (count := progress()) < total and (not count or time.monotonic() - changed < QUIET_SECONDS):
        if count != last:
            last, changed = count, time.monotonic()
        await asyncio.sleep(POLL_SECONDS)


async def hold_responses(reads: list[Read], is_stopped: bool = False, meanwhile: Callable[[], Awaitable[object]] | None = None) -> None:
    """Sends all requests at once, and reads slowly or not at all until the member has responded to as many as it will.

    The member may refuse a request, or drop a slow reader. Afterwards it must serve the request.
    """
    released = asyncio.Event()
    begun: set[int] = set()
    checked: set[int] = set()

    async def is_turned_away(number: int) -> bool:
        slow, bytes_read = SlowReader(released), 0

        async def pace(size: int) -> None:
            nonlocal bytes_read
            if (bytes_read := bytes_read + size) <= WATCH_CREATED_BYTES_MAX:
                return
            begun.add(number)
            await (released.wait() if is_stopped else slow(size))
            if released.is_set() and number not in checked:
                if len(checked) == CHECKED_RESPONSES:
                    raise Canceled
                checked.add(number)

        try:
            with contextlib.suppress(Canceled):
                await reads[number](pace)
        except (Refused, ConnectionError):
            return True
        finally:
            begun.add(number)
        return False

    async def release() -> bool:
        await until_quiet(lambda: len(begun), len(reads))
        if meanwhile:
            await meanwhile()
        released.set()
        return False

    if any(await concurrently(release(), *map(is_turned_away, range(len(reads))))):
        await admitted(lambda: reads[0](None))


def apis_of(lab: Lab) -> Sequence[type[Api]]:
    """An unoptimized build takes seconds for each of these responses in JSON."""
    return (Grpc,) if lab.is_short else APIS


def reading(api: Api, gets: list[Get], expected: Sequence[Result], as_transaction: bool = True) -> Read:
    async def read(pace: Pace | None) -> None:
        reply = await (api.txn(gets, pace) if as_transaction else api.run(gets[0], pace))
        require_equal(f"a {'transaction' if as_transaction else 'range'} over {api.name}", reply.results, list(expected))

    return read


async def read_transactions(lab: Lab) -> None:
    """300 read-only transactions of under 70 bytes each read a value of 1.4 MB eight times, and their client does not read."""
    put = Put(b"k", lab.value(LARGE_VALUE_BYTES))
    record = Record(put.key, put.value, (await lab.api(Grpc, lab.leader).run(put)).revision)
    # Only gRPC shares a connection.
    connections = lab.size(TRANSACTIONS, 0) + Demand.connections
    await lab.observe(Demand(GETS * LARGE_VALUE_BYTES * 4 // 3, GETS, connections, TRANSACTIONS, only_reads=True))
    for kind in apis_of(lab):
        gets = [Get(Keys(put.key))] * min(GETS, kind.limits.transaction_response_bytes // LARGE_VALUE_BYTES)
        # The first is sent again afterwards, and a member may close the connection of the others.
        first, other = (reading(lab.api(kind, lab.leader), gets, [[record]] * len(gets)) for _ in range(2))
        await hold_responses([first] + [other] * (TRANSACTIONS - 1), is_stopped=True)


async def gateway_ranges(lab: Lab) -> None:
    """Several clients of the gateway each read 47 MiB of small keys."""
    keys, repeats = lab.size(RANGE_KEYS_MAX, 2_000), lab.size(4, 25)
    records = await lab.fill(b"small/", keys, SMALL_VALUE_BYTES)
    await lab.observe(Demand(keys * repeats * SMALL_JSON_BYTES, keys * repeats, GATEWAY_CONNECTIONS, calls=0, only_reads=True))
    await hold_responses([reading(lab.api(Gateway, lab.leader), [Get(prefix(b"small/"))] * repeats, [records] * repeats)] * lab.size(8, 3))


async def gateway_watches(lab: Lab) -> None:
    """16 watchers of the gateway slowly read the delete of 100,000 keys, with their previous values."""
    records = await lab.fill(b"small/", lab.size(RANGE_KEYS_MAX, 4_000), SMALL_VALUE_BYTES)
    api, keys = lab.api(Gateway, lab.leader), prefix(b"small/")
    revision = (await admitted(lambda: api.run(Delete(keys)))).revision
    await lab.observe(Demand(2 * len(records) * SMALL_JSON_BYTES, 2 * len(records), GATEWAY_CONNECTIONS, calls=0, only_reads=True))
    events = [Event(record.key, None, revision, record) for record in records]

    async def watch(pace: Pace | None) -> None:
        async with contextlib.aclosing(Watchers(api, [Watch(keys, revision, previous=True)], pace)) as watchers:
            await watchers.expect({0: events})

    await hold_responses([watch] * 16)


async def enable_authentication(lab: Lab, readable: str) -> str:
    """Makes the lab's clients administrators. Returns the token of a user who is authorized only to read a prefix."""
    lab.token = (await lab.api(Http, lab.leader).call("POST", "/v1/auth/enable", {"user": "root"}))["token"]
    api = lab.api(Http, lab.leader)
    await api.call("PUT", "/v1/auth/roles/reader", {"rights": [{"right": "read", "prefix": readable}]})
    await api.call("PUT", "/v1/auth/users/reader", {"roles": ["reader"]})
    return str((await api.call("POST", "/v1/auth/tokens", {"user": "reader"}))["token"])


async def write_small(api: Api) -> None:
    """A put and a lease grant, neither of which may be refused. A timeout shows only a stall, so that request is sent again."""
    for request in (functools.partial(api.run, Put(b"small", b"small")), functools.partial(api.grant, 60)):
        while True:
            try:
                await request()
                break
            except Refused as error:
                raise Violation(Check.REFUSED, f"while readers are slow: {error}") from error
            except Unavailable:
                continue


async def slow_readers(lab: Lab) -> None:
    """A read-only user reads 16 responses of 10 MB slowly, while others put and grant leases on that member."""
    token = await enable_authentication(lab, "large/")
    records = await lab.fill(b"large/", 10, 1_000_000)
    await lab.observe(Demand(10_000_000 * 4 // 3, len(records), connections=128, reads_http_pages=True, only_reads=True))
    member = lab.random.choice([lab.leader, *lab.followers])
    writers = [lab.api(kind, member, deadline_seconds=WRITE_DEADLINE_SECONDS) for kind in APIS]
    for kind, as_transaction in itertools.product(apis_of(lab), (True, False)):
        # A transaction over HTTP returns at most 8 MiB.
        get = Get(prefix(b"large/"), limit=8 if kind is Http and as_transaction else 0)
        reads = [reading(lab.api(kind, member, token), [get], [records[: get.limit or None]], as_transaction) for _ in range(16)]
        await hold_responses(reads, meanwhile=lambda: concurrently(*map(write_small, writers)))
