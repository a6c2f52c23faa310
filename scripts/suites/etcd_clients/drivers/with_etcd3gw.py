"""Uses a cluster through etcd3gw, a client of the JSON gateway. See ../libraries.py for the protocol."""

import contextlib
import itertools
import os
import select
import sys
import time
import traceback
from typing import Any
from urllib.parse import urlsplit

import etcd3gw  # type: ignore[import-not-found]

WRITES_BEFORE_AND_AFTER = 20


def keys(client: Any) -> None:
    assert client.api_path == "/v3/", client.api_path
    assert client.create("kv/a", "1")
    assert not client.create("kv/a", "2")
    assert client.put("kv/b", b"\x00\xfe")
    [(value, record)] = client.get("kv/a", metadata=True)
    assert (value, record["mod_revision"], record["version"]) == (b"1", "2", "1"), record
    assert [value for value, _ in client.get_prefix("kv/", sort_order="descend", sort_target="key")] == [b"\x00\xfe", b"1"]
    assert client.replace("kv/a", "1", "2")
    assert not client.replace("kv/a", "1", "3")
    assert client.delete_prefix("kv/")
    assert not client.delete("kv/a")
    assert client.get("kv/a") == []


def leases_and_locks(client: Any) -> None:
    events, cancel = client.watch("leased", start_revision=1)
    lease = client.lease(ttl=60)
    client.put("leased", "x", lease=lease)
    assert (lease.refresh(), lease.keys()) == (60, [b"leased"])
    assert 0 < lease.ttl() <= 60
    assert lease.revoke()
    assert [next(events).get("type", "PUT") for _ in range(2)] == ["PUT", "DELETE"]
    cancel()
    assert lease.refresh() == -1
    first, second = client.lock("lock", ttl=60), client.lock("lock", ttl=60)
    assert first.acquire() and not second.acquire()
    assert first.release() and second.acquire()


def maintenance(client: Any) -> None:
    members = client.members()
    assert sorted(url for member in members for url in member["clientURLs"]) == sorted(sys.argv[1:]), members
    assert client.status()["leader"] in [member["ID"] for member in members]


def continuous_writes(clients: list[Any]) -> None:
    """Writes through all members. A watch at a follower must deliver every revision once, and a lock must stay held."""
    follower = clients[1]
    lock = follower.lock("held", ttl=120)
    assert lock.acquire()
    events, cancel = follower.watch_prefix("w/", start_revision=1)
    acknowledged: list[bytes] = []
    remaining = WRITES_BEFORE_AND_AFTER
    for number, client in enumerate(itertools.cycle(clients)):
        # A failed write may or may not have been applied.
        with contextlib.suppress(etcd3gw.exceptions.Etcd3Exception):
            client.put(f"w/{number}", "x")
            acknowledged.append(f"w/{number}".encode())
            if len(acknowledged) == WRITES_BEFORE_AND_AFTER:
                print("writing", flush=True)
            remaining -= bool(select.select([sys.stdin], [], [], 0)[0])
        if not remaining:
            break
        time.sleep(0.02)
    stored = sorted((int(record["mod_revision"]), record["key"]) for _, record in follower.get_prefix("w/"))
    delivered = [next(events)["kv"] for _ in stored]
    cancel()
    assert [(int(record["mod_revision"]), record["key"]) for record in delivered] == stored, "the watch and the store differ"
    assert set(acknowledged) <= {key for _, key in stored}, "an acknowledged write is lost"
    assert lock.is_acquired(), "the lock is lost"


def main() -> None:
    clients = [etcd3gw.client(url.hostname, url.port, timeout=20) for url in map(urlsplit, sys.argv[1:])]
    for check in (keys, leases_and_locks, maintenance):
        check(clients[1])
    continuous_writes(clients)


try:
    main()
except Exception:  # noqa: BLE001 - the thread of an open watch would keep the process alive
    traceback.print_exc()
    os._exit(1)
