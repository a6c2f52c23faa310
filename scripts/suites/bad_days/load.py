"""Loads: clients that repeat one write, and a data set that is written in large transactions."""

import collections
import functools
import random
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from suites.bad_days.case import Violation
from suites.bad_days.client import Client, RequestError, encode
from suites.bad_days.lab import RECOVERY_SECONDS_MAX, Lab

KEY_BYTES = 10
TXN_PUTS_MAX, TXN_BYTES_MAX = 1000, 512 << 10


class Writers:
    """Threads that each repeat a write until `stop`. They do not retry."""

    def __init__(self, clients: Sequence[Client], write: Callable[[Client], object], pause_seconds: float = 0) -> None:
        self.write, self.pause_seconds = write, pause_seconds
        self.latencies: list[float] = []
        self.errors: list[RequestError] = []
        self.stopped = threading.Event()
        self.threads = [threading.Thread(target=self.repeat, args=(client,), daemon=True) for client in clients]
        for thread in self.threads:
            thread.start()

    def repeat(self, client: Client) -> None:
        while not self.stopped.wait(self.pause_seconds):
            started = time.monotonic()
            try:
                self.write(client)
                self.latencies.append(time.monotonic() - started)
            except RequestError as error:
                self.errors.append(error)
                time.sleep(0.05)

    def stop(self) -> None:
        self.stopped.set()
        for thread in self.threads:
            thread.join()


def version_bytes(value_bytes: int) -> int:
    """How much one version of a key counts as data, by docs/operate/disk.md."""
    return value_bytes + 2 * KEY_BYTES + 80


class DataSet:
    """Keys with incompressible values. The history is compacted after each tenth of an update per key."""

    def __init__(self, lab: Lab, live_bytes: float, value_bytes: int) -> None:
        self.lab, self.value_bytes = lab, value_bytes
        self.count = int(live_bytes // version_bytes(value_bytes))
        self.compact_every = max(1, self.count // 10)
        self.batch = max(1, min(TXN_PUTS_MAX, TXN_BYTES_MAX // value_bytes))
        self.random = random.Random(value_bytes)
        self.order = self.shuffled_keys()
        self.updated = 0
        # Failures other than for space, such as an overload, by status. They are retried.
        self.retries: collections.Counter[int] = collections.Counter()
        self.use(next(iter(lab.nodes)))

    def use(self, name: str) -> None:
        """Sends the next writes to this member."""
        self.client = self.lab.client(name, RECOVERY_SECONDS_MAX)

    def shuffled_keys(self) -> Iterator[int]:
        while True:
            yield from self.random.sample(range(self.count), self.count)

    def send(self, path: str, body: object) -> Any:
        deadline = time.monotonic() + RECOVERY_SECONDS_MAX
        while True:
            self.lab.require_no_exit()
            try:
                return self.client.post(path, body)
            except RequestError as error:
                # An earlier attempt with an unknown outcome has compacted.
                if "has been compacted" in str(error):
                    return None
                if error.is_out_of_space or time.monotonic() > deadline:
                    raise Violation(f"a write failed after {self.updated / self.count:.2f} updates per key: {error}") from error
                print(time.strftime("%T", time.gmtime()), f"retrying {path} after {error}", flush=True)
                self.retries[error.status] += 1
                time.sleep(0.2)

    def write(self, keys: Sequence[int]) -> int:
        """Returns the revision of the last transaction."""
        for start in range(0, len(keys), self.batch):
            puts = [{"requestPut": {"key": encode(b"k/%08d" % key), "value": encode(self.random.randbytes(self.value_bytes))}}
                    for key in keys[start : start + self.batch]]
            response = self.send("/v3/kv/txn", {"success": puts})
        return int(response["header"]["revision"])

    def fill(self) -> None:
        self.write(range(self.count))

    def update(self, per_key: float) -> None:
        target = self.updated + per_key * self.count
        while self.updated < target:
            # A key can end one round and begin the next, but a transaction may have it only once.
            keys = list(dict.fromkeys(next(self.order) for _ in range(self.compact_every)))
            revision = self.write(keys)
            self.updated += len(keys)
            self.send("/v3/kv/compaction", {"revision": revision})

    def require_complete(self, name: str) -> None:
        """The member must return all keys, with their values."""
        client, found = self.lab.client(name), 0
        for start in range(0, self.count, self.batch):
            keys = {"key": encode(b"k/%08d" % start), "range_end": encode(b"k/%08d" % (start + self.batch))}
            found += len(self.lab.expect(f"{name} serves a range", functools.partial(client.post, "/v3/kv/range", keys)).get("kvs", ()))
        if found != self.count:
            raise Violation(f"{name} has {found} of {self.count} keys")

    def note_retries(self) -> None:
        self.lab.notes += [f"{count} retries after {status or 'no response'}" for status, count in self.retries.items()]
