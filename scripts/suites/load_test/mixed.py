"""The load that draws its requests from the documented limits.

Each client owns a prefix and keeps a model of it, so it knows the exact response to every request.
"""

import asyncio
import base64
import collections
import contextlib
import random
from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple, TypeVar

from suites.load_test.apis import APIS, Api, Grpc
from suites.load_test.checks import (
    SlowReader,
    Watchers,
    admitted,
    concurrently,
    require_equal,
)
from suites.load_test.lab import Lab
from suites.load_test.memory import Demand
from suites.load_test.requests import (
    HTTP_LIMITS,
    KEY_BYTES_MAX,
    MIB,
    PAGE_RECORDS_MAX,
    STREAM_WATCHES_MAX,
    Delete,
    Event,
    Get,
    Keys,
    Operation,
    Put,
    Record,
    Reply,
    Result,
    Watch,
    prefix,
)

KEY_NUMBERS = 4_000
# Reserved for the encoding of an operation or a record, beside its key and value.
OVERHEAD_BYTES = 64
# The revisions that a client remembers, to read at and to watch from.
HISTORY = 8
# A client with more data deletes it. That keeps a revision below the 48 MiB of previous values that a watch can get.
LIVE_BYTES_MAX = 24 * MIB
SLOW_SHARE, SLOW_SECONDS_MAX = 0.2, 1.0
# Longer than any request can take.
TTL_SECONDS_MIN = 600

T = TypeVar("T")


class Revision(NamedTuple):
    number: int
    events: list[Event]
    records: dict[bytes, Record]


def size_of(records: Sequence[Record | Event | None]) -> int:
    return sum(len(record.key) + len(record.value or b"") + OVERHEAD_BYTES for record in records if record)


class Client:
    def __init__(self, lab: Lab, number: int, clients: int, text: bytes) -> None:
        self.random, self.text = random.Random(lab.random.getrandbits(64)), text
        self.prefix, self.clients = b"mixed/%02d/" % number, clients
        self.apis = [lab.api(kind, member) for kind in APIS for member in [lab.leader, *lab.followers]]
        # The most that one request or one watch stream returns. It bounds the time of the load.
        self.response_bytes = lab.size(32 * MIB, 8 * MIB)
        self.records: dict[bytes, Record] = {}
        self.keys: dict[int, bytes] = {}
        self.history: collections.deque[Revision] = collections.deque(maxlen=HISTORY)

    def draw(self, limit: int) -> int:
        """From 1 to the limit: the limit itself one time in eight, and otherwise each order of magnitude equally often."""
        return max(1, limit if self.random.random() < 1 / 8 else round(max(1, limit) ** self.random.random()))

    def key(self, number: int) -> bytes:
        if number not in self.keys:
            self.keys[number] = (b"%s%04d/" % (self.prefix, number)).ljust(self.draw(KEY_BYTES_MAX), b"k")
        return self.keys[number]

    def value(self, size: int) -> bytes:
        start = self.random.randrange(len(self.text) - size)
        return self.text[start : start + size]

    def selector(self) -> Keys:
        """A key that probably exists, a range or the whole prefix. They overlap often."""
        first, last = sorted(self.random.sample(range(KEY_NUMBERS), 2))
        key = self.random.choice(list(self.records)) if self.records else self.key(first)
        return self.random.choice((Keys(key), Keys(b"%s%04d" % (self.prefix, first), b"%s%04d" % (self.prefix, last)), prefix(self.prefix)))

    def puts(self, api: Api) -> list[Put]:
        count = self.draw(api.limits.operations) if self.random.random() < 0.5 else 1
        # Half of the writes replace keys.
        numbers = range(KEY_NUMBERS if self.random.random() < 0.5 else count + 3)
        keys = [self.key(number) for number in self.random.sample(numbers, count)]
        free = api.limits.request_bytes - sum(len(key) + OVERHEAD_BYTES for key in keys)
        value_bytes = self.draw(min(api.limits.value_bytes, free // count))
        return [Put(key, self.value(value_bytes)) for key in keys]

    async def send(self, api: Api, operations: Sequence[Operation], pace: SlowReader | None = None) -> Reply:
        return await admitted(lambda: api.run(operations[0], pace) if len(operations) == 1 else api.txn(operations, pace))

    async def sometimes_slowly(self, read: Callable[[SlowReader | None], Awaitable[T]]) -> T:
        """A reader that is dropped for being slow tries again at full speed."""
        if self.random.random() < SLOW_SHARE:
            released = asyncio.Event()
            asyncio.get_running_loop().call_later(self.random.uniform(0, SLOW_SECONDS_MAX), released.set)
            with contextlib.suppress(ConnectionError):
                return await read(SlowReader(released))
        return await read(None)

    def applied(self, revision: int, changes: dict[bytes, bytes | None]) -> None:
        require_equal("whether a write has a new revision", revision > (self.history[-1].number if self.history else 0), True)
        events = [Event(key, value, revision, self.records.get(key)) for key, value in sorted(changes.items())]
        for key, value in changes.items():
            if value is None:
                del self.records[key]
            else:
                self.records[key] = Record(key, value, revision)
        self.history.append(Revision(revision, events, dict(self.records)))

    async def write(self, api: Api) -> None:
        puts = self.puts(api)
        reply = await self.send(api, puts)
        require_equal(f"{len(puts)} puts over {api.name}", reply.results, [None] * len(puts))
        self.applied(reply.revision, {put.key: put.value for put in puts})
        if size_of(list(self.records.values())) > LIVE_BYTES_MAX:
            await self.delete(api, prefix(self.prefix))

    async def delete(self, api: Api, keys: Keys | None = None) -> None:
        keys = keys or self.selector()
        if doomed := [key for key in self.records if keys.has(key)]:
            reply = await self.send(api, [Delete(keys)])
            require_equal(f"a delete over {api.name}", reply.results, [len(doomed)])
            self.applied(reply.revision, dict.fromkeys(doomed))

    async def read(self, api: Api) -> None:
        """One get, or a transaction of them: of a key or a range, with a limit or as a count, now or at a past revision."""
        count = self.draw(api.limits.operations) if self.random.random() < 0.4 else 1
        budget = min(self.response_bytes, api.limits.transaction_response_bytes)
        gets: list[Get] = []
        expected: list[Result] = []
        while len(gets) < count:
            keys, past = self.selector(), self.random.choice(self.history) if self.random.random() < 0.3 else None
            found = sorted(record for key, record in (past.records if past else self.records).items() if keys.has(key))
            count_only = bool(keys.end) and self.random.random() < 0.2
            limit = self.draw(PAGE_RECORDS_MAX) if keys.end and not count_only and self.random.random() < 0.5 else 0
            # Keys that are only counted or beyond a limit count against a transaction's 100,000 keys, so they cost budget too.
            budget -= size_of([] if count_only else found[: limit or None]) + 2 * OVERHEAD_BYTES * len(found)
            if gets and budget < 0:
                break
            gets.append(Get(keys, limit, past.number if past else 0, count_only))
            expected.append(len(found) if count_only else found[: limit or None])
        reply = await self.sometimes_slowly(lambda pace: self.send(api, gets, pace))
        require_equal(f"{len(gets)} gets over {api.name}", reply.results, expected)

    async def watch(self, api: Api) -> None:
        """Watches start at past revisions, and must deliver what the model has since then."""
        count = self.draw(STREAM_WATCHES_MAX // self.clients) if isinstance(api, Grpc) else 1
        watches: list[Watch] = []
        expected: dict[int, list[Event]] = {}
        budget = self.response_bytes
        while len(watches) < count and budget > 0:
            watch = Watch(self.selector(), self.random.choice(self.history).number, self.random.random() < 0.5)
            events = [event for past in self.history if past.number >= watch.revision for event in past.events if watch.keys.has(event.key)]
            expected[len(watches)] = events = events if watch.previous else [event._replace(previous=None) for event in events]
            watches.append(watch)
            budget -= size_of(events) + size_of([event.previous for event in events]) + 4 * OVERHEAD_BYTES * len(events)

        async def follow(pace: SlowReader | None) -> None:
            async with contextlib.aclosing(Watchers(api, watches, pace)) as watchers:
                await watchers.expect(expected)

        await self.sometimes_slowly(lambda pace: admitted(lambda: follow(pace)))

    async def lease(self, api: Api) -> None:
        """A lease gets keys and a keepalive. Its revocation deletes the keys."""
        ttl, start = max(TTL_SECONDS_MIN, self.draw(api.limits.ttl_seconds)), b"leased/" + self.prefix
        lease = await admitted(lambda: api.grant(ttl))
        puts = [Put(b"%s%04d" % (start, number), b"leased", lease) for number in range(self.draw(api.limits.operations))]
        await self.send(api, puts)
        other, count = self.random.choice(self.apis), [Get(prefix(start), count_only=True)]
        require_equal(f"whether a lease of {ttl} s is alive over {other.name}", await admitted(lambda: other.keep_alive(lease)), True)
        require_equal("the keys of a lease", (await self.send(other, count)).results, [len(puts)])
        await admitted(lambda: api.revoke(lease))
        require_equal("the keys of a revoked lease", (await self.send(other, count)).results, [0])

    async def run(self, steps: int) -> None:
        kinds: list[Callable[[Api], Awaitable[None]]] = [self.write, self.read, self.watch, self.delete, self.lease]
        for kind in [self.write, *self.random.choices(kinds, (7, 7, 3, 2, 1), k=steps - 1)]:
            await kind(self.random.choice(self.apis))


async def mixed(lab: Lab) -> None:
    """Clients draw the kind, size, API and member of each request, up to the documented limits. Some read slowly."""
    text = base64.b64encode(lab.random.randbytes(2 * HTTP_LIMITS.value_bytes))
    # A range returns all of a client's data, and a watch may get it as previous values.
    await lab.observe(Demand((LIVE_BYTES_MAX + HTTP_LIMITS.request_bytes) * 4 // 3, KEY_NUMBERS, reads_http_pages=True))
    count = lab.size(12, 4)
    clients = [Client(lab, number, count, text) for number in range(count)]
    await concurrently(*(client.run(lab.size(150, 15)) for client in clients))
