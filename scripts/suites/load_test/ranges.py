"""Loads in which one write touches very many keys, watchers or old versions."""

import asyncio
import contextlib
import functools

from suites.load_test.apis import APIS, Grpc, Http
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
    NODE_WATCHES_MAX,
    RANGE_KEYS_MAX,
    Delete,
    Event,
    Get,
    Keys,
    Operation,
    Put,
    Watch,
    prefix,
)

VALUE_BYTES, EVENT_JSON_BYTES = 16, 80
# So few that their creation is no burst: that is another load.
STREAM_WATCHES, CONNECTION_STREAMS = 100, 10


async def watched_delete(lab: Lab) -> None:
    """A prefix of 100,000 keys is deleted under 1,000 watchers: of single keys, of parts of it, and of all of it."""
    records = await lab.fill(b"doomed/", lab.size(RANGE_KEYS_MAX, 20_000), VALUE_BYTES)
    await lab.observe(Demand(len(records) * EVENT_JSON_BYTES, len(records)))
    whole = prefix(b"doomed/")
    # Each watch with the positions of its records.
    groups: list[tuple[Watchers, list[tuple[Watch, range]]]] = []
    for _ in range(8):
        group = []
        for _ in range(STREAM_WATCHES):
            first, count = lab.random.randrange(len(records) - 100), lab.random.choice((1, 10, 100))
            keys = Keys(records[first].key, records[first + count].key if count > 1 else b"")
            group.append((Watch(keys, previous=lab.random.random() < 0.5), range(first, first + count)))
        groups.append((lab.watchers(lab.api(Grpc, lab.leader), [watch for watch, _ in group]), group))
    for kind, member in zip(APIS, [lab.leader] * 3 if lab.is_short else lab.random.sample([lab.leader, *lab.followers], 3)):
        groups.append((lab.watchers(lab.api(kind, member), [Watch(whole)]), [(Watch(whole), range(len(records)))]))
    # These would get 20 million events. They read slowly, and leave when the others have all of theirs.
    slow = [lab.watchers(lab.api(Grpc, lab.leader), [Watch(whole)] * STREAM_WATCHES, SlowReader(asyncio.Event())) for _ in range(2)]
    await concurrently(*(stream.created() for stream in [*slow, *(stream for stream, _ in groups)]))

    reply = await admitted(lambda: lab.api(Grpc, lab.leader).run(Delete(whole)))
    require_equal("the number of deleted keys", reply.results, [len(records)])

    def events(watch: Watch, positions: range) -> list[Event]:
        return [Event(records[at].key, None, reply.revision, records[at] if watch.previous else None) for at in positions]

    async def read_slowly(stream: Watchers) -> None:
        # A member that is short of memory may drop a slow reader.
        with contextlib.suppress(ConnectionError):
            await stream.expect(dict.fromkeys(range(STREAM_WATCHES), events(Watch(whole), range(len(records)))))

    reading_slowly = [asyncio.create_task(read_slowly(stream)) for stream in slow]
    try:
        await concurrently(*(stream.expect({index: events(*watch) for index, watch in enumerate(group)}) for stream, group in groups))
    finally:
        for task in reading_slowly:
            task.cancel()
        ended = await asyncio.gather(*reading_slowly, return_exceptions=True)
    for error in ended:
        if isinstance(error, Exception):
            raise error


async def idle_watches(lab: Lab) -> None:
    """50,000 keys are deleted beside 10,000 range watches of other keys, and then beside 20,000."""
    counts = [10_000] if lab.is_short else [10_000, NODE_WATCHES_MAX]
    fills = [await lab.fill(b"other%d/" % number, lab.size(50_000, 10_000), VALUE_BYTES) for number in range(len(counts))]
    await lab.observe(Demand(calls=NODE_WATCHES_MAX // STREAM_WATCHES))
    api = lab.api(Http, lab.leader)
    streams: list[Watchers] = []
    for number, (count, records) in enumerate(zip(counts, fills)):
        for first in range(len(streams) * STREAM_WATCHES, count, STREAM_WATCHES):
            if len(streams) % CONNECTION_STREAMS == 0:
                shared = lab.api(Grpc, lab.leader)
            streams.append(lab.watchers(shared, [Watch(idle_range(at)) for at in range(first, first + STREAM_WATCHES)]))
        await concurrently(*(stream.created() for stream in streams))
        reply = await admitted(functools.partial(api.run, Delete(prefix(b"other%d/" % number))))
        require_equal("the number of deleted keys", reply.results, [len(records)])
    # One event on each stream shows that the watches are still open, and that nothing came before it.
    chosen = [lab.random.randrange(STREAM_WATCHES) for _ in streams]
    puts = [Put(idle_range(number * STREAM_WATCHES + index).start, b"woken") for number, index in enumerate(chosen)]
    revision = (await admitted(lambda: api.txn(puts))).revision
    await concurrently(*(stream.expect({index: [Event(put.key, put.value, revision)]}) for stream, index, put in zip(streams, chosen, puts)))


def idle_range(number: int) -> Keys:
    """Half of the ranges sort before the deleted keys, and half after them."""
    start = b"%s/%06d" % (b"idle" if number % 2 else b"quiet", number)
    return Keys(start + b"/a", start + b"/m")


async def past_counts(lab: Lab) -> None:
    """After 100,000 keys came and went, a transaction counts them ten times at a past revision, and puts a key."""
    records = await lab.fill(b"gone/", lab.size(RANGE_KEYS_MAX, 10_000), VALUE_BYTES)
    keys, api = prefix(b"gone/"), lab.api(Http, lab.leader)
    deleted = (await admitted(lambda: api.run(Delete(keys)))).revision
    await admitted(lambda: api.run(Put(b"later", b"later")))
    await lab.observe(Demand())
    counts: list[Operation] = [Get(keys, revision=deleted, count_only=True)] * 10
    for kind in [lab.random.choice(APIS)] if lab.is_short else APIS:
        other = lab.api(kind, lab.random.choice([lab.leader, *lab.followers]))
        reply = await admitted(functools.partial(other.txn, [*counts, Put(b"counted", b"counted")]))
        require_equal(f"ten counts and a put over {kind.name}", reply.results, [0] * len(counts) + [None])
        reply = await admitted(functools.partial(other.run, Get(keys, revision=deleted - 1, count_only=True)))
        require_equal(f"the count before the delete over {kind.name}", reply.results, [len(records)])
    # The response is stored, and the ranges differ, so that none is read from the result of another.
    api.idempotency_key = "counted"
    counts = [Get(Keys(records[first].key, keys.end), revision=deleted, count_only=True) for first in range(10)]
    reply = await admitted(lambda: api.txn([*counts, Put(b"counted", b"counted")]))
    require_equal("ten counts and a put with an idempotency key", reply.results, [0] * len(counts) + [None])
