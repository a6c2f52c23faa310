"""Runs Quorate's command line against one member."""

import base64
import contextlib
import dataclasses
import json
import subprocess
import urllib.parse
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from cluster import Failure
from lib.clients import ERRORS, Gateway
from lib.launcher import clean_environment

from suites.bench.lab import STEP_SECONDS_MAX


@dataclasses.dataclass(frozen=True)
class Admin:
    """`flags` are the client's credentials."""

    binary: Path
    url: str
    flags: Sequence[object] = ()

    def run(self, *words: object) -> str:
        command = [str(word) for word in (self.binary, *words, "--endpoint", self.url, *self.flags)]
        done = subprocess.run(command, env=clean_environment(), capture_output=True, text=True, check=False, timeout=STEP_SECONDS_MAX)
        if done.returncode != 0:
            raise Failure(f"{' '.join(command)} exited with {done.returncode}:\n{done.stderr[-2000:]}")
        return done.stdout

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
