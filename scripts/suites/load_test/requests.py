"""Requests and results in one form for all three APIs, and the documented limits on them."""

import dataclasses
from typing import NamedTuple

MIB = 1 << 20

# From docs/reference/limits.md.
KEY_BYTES_MAX = 4_096
PAGE_RECORDS_MAX = 10_000
RANGE_KEYS_MAX = 100_000
STREAM_WATCHES_MAX, NODE_WATCHES_MAX = 10_000, 20_000
CONNECTION_CALLS_MAX = 4_096


@dataclasses.dataclass(frozen=True)
class Limits:
    value_bytes: int
    request_bytes: int
    operations: int
    transaction_response_bytes: int
    ttl_seconds: int


HTTP_LIMITS = Limits(value_bytes=4 * MIB, request_bytes=8 * MIB, operations=1_024, transaction_response_bytes=8 * MIB, ttl_seconds=90 * 86_400)
ETCD_LIMITS = Limits(
    value_bytes=3 * MIB // 2, request_bytes=3 * MIB // 2, operations=128, transaction_response_bytes=1024 * MIB, ttl_seconds=9_000_000_000
)


class Keys(NamedTuple):
    """The keys from `start` to before `end`, or only `start` if there is no end. All keys and values of this test are ASCII."""

    start: bytes
    end: bytes = b""

    def has(self, key: bytes) -> bool:
        return self.start <= key < self.end if self.end else key == self.start


def prefix(start: bytes) -> Keys:
    return Keys(start, start[:-1] + bytes([start[-1] + 1]))


class Put(NamedTuple):
    key: bytes
    value: bytes
    lease: int = 0


class Get(NamedTuple):
    keys: Keys
    limit: int = 0
    revision: int = 0
    count_only: bool = False


class Delete(NamedTuple):
    keys: Keys


Operation = Put | Get | Delete


class Record(NamedTuple):
    key: bytes
    value: bytes
    revision: int


# The records of a get, the number of keys that were counted or deleted, or nothing for a put.
Result = list[Record] | int | None


class Reply(NamedTuple):
    revision: int
    results: list[Result]


class Watch(NamedTuple):
    keys: Keys
    revision: int = 0
    previous: bool = False


class Event(NamedTuple):
    key: bytes
    # None for a delete.
    value: bytes | None
    revision: int
    previous: Record | None = None
