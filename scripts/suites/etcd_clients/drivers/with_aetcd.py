"""Uses a cluster through aetcd. See ../libraries.py for the protocol."""

import asyncio
import contextlib
import io
import itertools
import sys
from typing import Any
from urllib.parse import urlsplit

import aetcd  # type: ignore[import-not-found]

WRITES_BEFORE_AND_AFTER = 20


async def keys(client: Any) -> None:
    assert (await client.put(b"kv/a", b"2")).header.revision == 2
    await client.put(b"kv/\xff\x00", b"\x00\xfe")
    assert (await client.put(b"kv/a", b"3", prev_kv=True)).prev_kv.value == b"2"
    record = await client.get(b"kv/a")
    assert (record.value, record.create_revision, record.mod_revision, record.version) == (b"3", 2, 4, 2), record
    assert [kv.value for kv in await client.get_prefix(b"kv/", sort_order="descend")] == [b"\x00\xfe", b"3"]
    assert await client.replace(b"kv/a", b"3", b"4")
    assert not await client.replace(b"kv/a", b"3", b"5")
    operations = client.transactions
    succeeded, responses = await client.transaction(
        [operations.version(b"kv/a") > 9], [operations.delete(b"kv/a")], [operations.get(b"kv/a")]
    )
    assert not succeeded and responses[0][0][0] == b"4", responses
    assert (await client.delete_prefix(b"kv/")).deleted == 2
    assert await client.get(b"kv/a") is None


async def watches(client: Any) -> None:
    watch = await client.watch(b"watch", prev_kv=True)
    await client.put(b"watch", b"1")
    revision = (await client.delete(b"watch")).header.revision
    events = aiter(watch)
    put, delete = await anext(events), await anext(events)
    assert (put.kind, delete.kind, delete.prev_kv.value) == ("PUT", "DELETE", b"1"), (put, delete)
    await watch.cancel()
    await client.compact(revision, physical=True)
    try:
        await anext(aiter(await client.watch(b"watch", start_revision=2)))
    except aetcd.RevisionCompactedError as error:
        assert error.compacted_revision == revision, error
    else:
        raise AssertionError("a watch of compacted history delivered an event")


async def leases_and_locks(client: Any) -> None:
    lease = await client.lease(5)
    await client.put(b"leased", b"x", lease=lease)
    assert (await lease.refresh()).TTL == 5
    assert list(await lease.keys()) == [b"leased"]
    assert (await client.watch_once(b"leased", timeout=60)).kind == "DELETE"
    assert await lease.remaining_ttl() == -1
    first, second = client.lock(b"lock"), client.lock(b"lock")
    assert await first.acquire()
    assert not await second.acquire(timeout=0)
    waiter = asyncio.create_task(second.acquire(timeout=60))
    assert await first.release()
    assert await waiter


async def maintenance(client: Any) -> None:
    assert len([member async for member in client.members()]) == 3
    assert (await client.status()).leader is not None
    assert [alarm async for alarm in client.list_alarms()] == []
    await client.hash()
    await client.defragment()
    snapshot = io.BytesIO()
    await client.snapshot(snapshot)
    assert len(snapshot.getvalue()) > 32


async def continuous_writes(clients: list[Any]) -> None:
    """Writes through all members. A watch at a follower must deliver every revision once, and a lock must stay held."""
    follower = clients[1]
    lock = follower.lock(b"held", ttl=120)
    assert await lock.acquire()
    events = aiter(await follower.watch_prefix(b"w/"))
    acknowledged: list[tuple[bytes, int]] = []
    signal, remaining = None, WRITES_BEFORE_AND_AFTER
    for number, client in enumerate(itertools.cycle(clients)):
        # A failed write may or may not have been applied.
        with contextlib.suppress(aetcd.ClientError):
            key = f"w/{number}".encode()
            acknowledged.append((key, (await client.put(key, b"x")).header.revision))
            remaining -= bool(signal and signal.done())
        if not signal and len(acknowledged) == WRITES_BEFORE_AND_AFTER:
            print("writing", flush=True)
            signal = asyncio.create_task(asyncio.to_thread(sys.stdin.readline))
        if not remaining:
            break
        await asyncio.sleep(0.02)
    last = acknowledged[-1][1]
    stored = sorted((kv.mod_revision, kv.key) for kv in await follower.get_prefix(b"w/") if kv.mod_revision <= last)
    delivered = [(await anext(events)).kv for _ in stored]
    assert [(kv.mod_revision, kv.key) for kv in delivered] == stored, "the watch and the store differ"
    assert {(revision, key) for key, revision in acknowledged} <= set(stored), "an acknowledged write is lost"
    assert await lock.is_acquired(), "the lock is lost"


async def main() -> None:
    async with contextlib.AsyncExitStack() as stack:
        urls = [urlsplit(url) for url in sys.argv[1:]]
        clients = [await stack.enter_async_context(aetcd.Client(url.hostname, url.port)) for url in urls]
        for check in (keys, watches, leases_and_locks, maintenance):
            await asyncio.wait_for(check(clients[1]), 120)
        await continuous_writes(clients)


asyncio.run(main())
