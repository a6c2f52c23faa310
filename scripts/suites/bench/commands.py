"""Runs Quorate's command line against one member."""

import base64
import contextlib
import dataclasses
import json
import urllib.parse
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from lib.clients import ERRORS, Gateway
from lib.launcher import clean_environment
from lib.processes import output_of

from suites.bench.lab import STEP_SECONDS_MAX


@dataclasses.dataclass(frozen=True)
class Admin:
    """`flags` are the client's credentials."""

    binary: Path
    url: str
    flags: Sequence[object] = ()

    def run(self, *words: object) -> str:
        return output_of([self.binary, *words, "--endpoint", self.url, *self.flags], STEP_SECONDS_MAX, clean_environment())

    def connect(self) -> contextlib.closing[Gateway]:
        """A plaintext connection."""
        parts = urllib.parse.urlsplit(self.url)
        assert parts.hostname and parts.port
        return contextlib.closing(Gateway((parts.hostname, parts.port)))

    def request(self, method: str, path: str, body: object = None) -> Any:
        with self.connect() as client:
            return json.loads(client.request(method, path, None if body is None else json.dumps(body).encode()))

    def local_count(self, prefix: str) -> int | None:
        """The keys with the prefix in this member's own replica, or None if it can't serve."""
        first, end = (base64.b64encode(prefix.encode() + suffix).decode() for suffix in (b"", b"\xff"))
        with self.connect() as client, contextlib.suppress(*ERRORS):
            found = client.call("kv/range", {"key": first, "range_end": end, "count_only": True, "serializable": True})
            return int(found.get("count", 0))
        return None
