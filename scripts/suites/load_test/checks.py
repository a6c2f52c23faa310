"""What makes a load fail, and the comparisons of responses with their expected values."""

import asyncio
import contextlib
import enum
import json
import reprlib
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple, TypeVar

from lib.clients import RequestFailed
from lib.rpc import Pace, Refused, Unavailable

from suites.load_test.apis import Api, WatchMessages
from suites.load_test.requests import Event, Watch

# The longest deadline that a member accepts. A stall below it is reported, and fails nothing.
DEADLINE_SECONDS = 60
RETRY_SECONDS = 0.1
SLOW_BYTES_PER_SECOND = 512 << 10

T = TypeVar("T")


class Check(enum.Enum):
    EXIT = "exit"
    ELECTION = "election"
    LEASE = "lost lease"
    REFUSED = "refused write"
    WRONG = "wrong response"
    MISSING = "missing response"
    MEMORY = "memory"


class Finding(NamedTuple):
    check: Check
    text: str


class Violation(Exception):
    """Ends a load."""

    def __init__(self, check: Check, text: str) -> None:
        super().__init__(text)
        self.finding = Finding(check, text)


# What a member can cause. Any other exception is a bug in this script.
LOAD_ERRORS = (Violation, RequestFailed, OSError, json.JSONDecodeError)


def finding_of(error: BaseException) -> Finding:
    if isinstance(error, Violation):
        return error.finding
    is_missing = isinstance(error, (Refused, Unavailable, OSError))
    return Finding(Check.MISSING if is_missing else Check.WRONG, str(error) or "the load did not finish in time")


def require_equal(what: str, found: object, expected: object) -> None:
    """Reports the first place at which nested lists differ."""
    if found == expected:
        return
    if isinstance(found, list) and isinstance(expected, list):
        for index, pair in enumerate(zip(found, expected)):
            require_equal(f"{what}[{index}]", *pair)
        raise Violation(Check.WRONG, f"{what} has {len(found):,} items instead of {len(expected):,}")
    found, expected = (reprlib.repr(tuple(value) if isinstance(value, tuple) else value) for value in (found, expected))
    raise Violation(Check.WRONG, f"{what} is {found} instead of {expected}")


async def admitted(request: Callable[[], Awaitable[T]]) -> T:
    """Sends a request again for as long as it is refused for overload, up to the deadline."""
    deadline = time.monotonic() + DEADLINE_SECONDS
    while time.monotonic() < deadline:
        with contextlib.suppress(Refused):
            return await request()
        await asyncio.sleep(RETRY_SECONDS)
    return await request()


async def concurrently(*jobs: Awaitable[T]) -> list[T]:
    """Like `asyncio.gather`, but the first error cancels the other jobs."""
    tasks = [asyncio.ensure_future(job) for job in jobs]
    try:
        return await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


class SlowReader:
    """A pace that reads slowly until `released` is set, and then at full speed. It makes progress, so a member should keep it."""

    def __init__(self, released: asyncio.Event) -> None:
        self.released = released

    async def __call__(self, size: int) -> None:
        if not self.released.is_set():
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self.released.wait(), size / SLOW_BYTES_PER_SECOND)


class Watchers:
    """The watches of one stream. Each must be created once, and deliver exactly its expected events in order."""

    def __init__(self, api: Api, watches: Sequence[Watch], pace: Pace | None = None) -> None:
        self.name = f"over {api.name}"
        self.messages: WatchMessages = api.watch(watches, pace)
        self.uncreated = set(range(len(watches)))
        self.delivered = [0] * len(watches)

    async def created(self) -> None:
        """For watches that have no events yet."""
        await self.expect({})

    async def expect(self, events: dict[int, list[Event]], seconds: float = DEADLINE_SECONDS) -> None:
        """`events` has all events since the start, for each watch that has any. `seconds` is the longest wait for one message."""
        missing = sum(len(expected) - self.delivered[index] for index, expected in events.items())
        while missing or self.uncreated:
            try:
                async with asyncio.timeout(seconds):
                    index, found = await anext(self.messages)
            except TimeoutError:
                raise Violation(Check.MISSING, f"watches {self.name} lack {len(self.uncreated):,} creations and {missing:,} events") from None
            require_equal(f"whether a message of watch {index} {self.name} is its creation", not found, index in self.uncreated)
            self.uncreated.discard(index)
            first = self.delivered[index]
            require_equal(f"watch {index} {self.name}, from event {first}: events", found, events.get(index, [])[first : first + len(found)])
            self.delivered[index] += len(found)
            missing -= len(found)

    async def aclose(self) -> None:
        await self.messages.aclose()
