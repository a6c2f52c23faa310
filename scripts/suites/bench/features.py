"""The cost of each feature: a cluster with it and a plain one get short loads in turn.

The load comes from `quorate bench` over HTTP, because the gRPC load generator has no TLS or authentication.
"""

import contextlib
import dataclasses
import json
import secrets
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from cluster import Failure, Processes, normalized
from lib.client_load import Figures
from lib.launcher import QuorateLauncher, clean_environment
from lib.waiting import Waiter

from suites.bench.commands import Admin
from suites.bench.lab import (
    STEP_SECONDS_MAX,
    VALUE_BYTES,
    Lab,
    Samples,
    record,
    wait_idle,
)
from suites.bench.load import KEYS, OPERATIONS, TYPICAL_CLIENTS

WITHOUT, WITH = "without", "with"
ARCHIVING = "archiving to a directory"
PREFIX = "bench/"


@dataclasses.dataclass
class Side:
    """A cluster, and the flags of its clients."""

    launcher: QuorateLauncher
    client_flags: list[object] = dataclasses.field(default_factory=list)

    @property
    def folder(self) -> Path:
        return Path(self.launcher.processes.folder)

    @property
    def admin(self) -> Admin:
        return Admin(self.launcher.binary, ",".join(self.launcher.urls.values()), self.client_flags)

    @property
    def first(self) -> Admin:
        return Admin(self.launcher.binary, self.launcher.urls["n1"])

    def load(self, operation: str, seconds: float, *flags: object) -> Figures:
        options = ["--clients", TYPICAL_CLIENTS, "--keys", KEYS, "--value-size", VALUE_BYTES, "--key-prefix", PREFIX]
        output = self.admin.run("bench", operation, "--duration", f"{round(seconds * 1000)}ms", *options, "--output", "json", *flags)
        result = normalized(json.loads(output), [operation], "")
        if result["errors"]:
            raise Failure(f"{result['errors']} requests of the load '{operation}' failed; logs in {self.folder}")
        return {field: result[field] for field in ("rate", "p99_ms")}


def plain(side: Side) -> None:
    side.launcher.bootstrap()


def tls(side: Side) -> None:
    side.launcher.enable_tls(side.folder / "tls", *side.launcher.nodes)
    side.client_flags += ["--cacert", side.launcher.ca]
    plain(side)


def authentication(side: Side) -> None:
    plain(side)
    token = side.folder / "token"
    token.write_text(side.first.request("POST", "/v1/auth/enable", {"user": "root"})["token"])
    side.client_flags += ["--token-file", token]
    side.admin.run("auth", "role", "set", "load", f"read:{PREFIX}", f"write:{PREFIX}")
    side.admin.run("auth", "user", "set", "load", "--role", "load")
    token.write_text(json.loads(side.admin.run("auth", "token", "create", "--user", "load", "--output", "json"))["token"])


def encryption(side: Side) -> None:
    key = side.folder / "key"
    key.touch(0o600)
    key.write_text(secrets.token_hex(32))
    side.launcher.flags += ["--encryption-key-from", key]
    plain(side)


def audit(side: Side) -> None:
    side.launcher.flags.append("--audit=read:,write:")
    plain(side)


def scrub(side: Side) -> None:
    side.launcher.flags.append("--scrub-interval=1s")
    plain(side)


def archiving(side: Side) -> None:
    plain(side)
    (side.folder / "archive").mkdir()
    side.admin.run("backup", "add", "main", (side.folder / "archive").as_uri())
    side.admin.run("backup", "run", "main", "--wait")


def mirror(side: Side) -> None:
    plain(side)
    destination = QuorateLauncher(side.launcher.binary, side.launcher.processes, (), clean_environment())
    url = destination.add("mirror").url
    destination.bootstrap()
    Admin(destination.binary, url).run("sync", "add", "load", "--from", side.admin.url, "--data", PREFIX)


def five_members(side: Side) -> None:
    side.launcher.add("n4")
    side.launcher.add("n5")
    plain(side)


# Each function starts a cluster with its feature.
FEATURES: dict[str, Callable[[Side], None]] = {
    "TLS for clients and members": tls,
    "authentication": authentication,
    "encryption at rest": encryption,
    "auditing every read and write": audit,
    "continuous scrubbing": scrub,
    ARCHIVING: archiving,
    "a mirror on the same machine": mirror,
    "five members instead of three": five_members,
}


def case(operation: str, feature: str) -> str:
    return f"{operation}, {feature}"


@contextlib.contextmanager
def serving(lab: Lab, title: str, start: Callable[[Side], None]) -> Iterator[Side]:
    with Processes(lab.folder / title) as processes:
        side = Side(QuorateLauncher(lab.quorate, processes, (), clean_environment()))
        for name in ("n1", "n2", "n3"):
            side.launcher.add(name)
        start(side)
        # A load of reads first writes its keys.
        side.load("get", 0.1)
        yield side
        for _, child in processes.children:
            child.kill()


def archive_lag(lab: Lab, side: Side) -> Figures:
    """The age of the oldest write that is not archived, sampled during puts at full speed."""
    lags: list[float] = []
    with ThreadPoolExecutor(1) as pool:
        load = pool.submit(side.load, "put", 5 * lab.seconds)

        def is_done() -> bool:
            if (lag := side.first.request("GET", "/v1/backups/main")["rpo_ms"]) is not None:
                lags.append(lag)
            return load.done()

        Waiter(STEP_SECONDS_MAX).until("the load ends", is_done)
        load.result()
    if not lags:
        raise Failure(f"the backup target reported no lag; logs in {side.folder}")
    return {"median_ms": sorted(lags)[len(lags) // 2], "max_ms": max(lags)}


def measure(lab: Lab) -> Samples:
    samples: Samples = {}
    # The differences are small, so they get more and shorter rounds.
    turns = dataclasses.replace(lab, rounds=2 * lab.rounds - 1).turns
    for feature, start in FEATURES.items():
        with serving(lab, WITHOUT, plain) as without, serving(lab, WITH, start) as with_it:
            for operation in OPERATIONS:
                for title, side in turns([(WITHOUT, without), (WITH, with_it)]):
                    wait_idle(without.launcher.processes, with_it.launcher.processes)
                    record(samples, case(operation, feature), title, side.load(operation, lab.seconds / 2, "--no-preload"))
            if feature == ARCHIVING:
                record(samples, case("lag", feature), WITH, archive_lag(lab, with_it))
    return samples
