"""Polls for a condition until a deadline."""

import dataclasses
import time
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from cluster import Failure

T = TypeVar("T")


@dataclasses.dataclass(frozen=True)
class Waiter:
    """The settings that a script's waits share. Usual use: `wait_until = Waiter(60).until`."""

    seconds: float
    poll_seconds: float = 0.05
    # These exceptions of a probe mean "not yet". A timeout reports the last one.
    retry_on: tuple[type[Exception], ...] = ()
    # Runs before each probe, and raises if waiting has become pointless.
    check: Callable[[], None] | None = None
    # The folder that a timeout refers the user to.
    logs: Path | None = None

    def until(self, event: str, probe: Callable[[], T | None], seconds: float | None = None) -> T:
        """Returns the probe's first true result. `event` completes the sentence "waiting until ..."."""
        seconds = self.seconds if seconds is None else seconds
        deadline, last_error = time.monotonic() + seconds, ""
        while True:
            if self.check:
                self.check()
            try:
                if result := probe():
                    return result
            except self.retry_on as error:
                last_error = f"; last error: {error}"
            if time.monotonic() > deadline:
                logs = f"; logs in {self.logs}" if self.logs else ""
                raise Failure(f"timed out after {seconds:g} s waiting until {event}{last_error}{logs}")
            time.sleep(self.poll_seconds)

    def seconds_until(self, event: str, probe: Callable[[], object], seconds: float | None = None) -> float:
        """Like `until`, but returns how long the wait took."""
        started = time.monotonic()
        self.until(event, probe, seconds)
        return time.monotonic() - started
