"""One system's cluster during one trial, and what can be read from its members."""

import argparse
import concurrent.futures
import contextlib
import dataclasses
import json
import mmap
import re
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from http import HTTPStatus
from pathlib import Path
from typing import Any

import report
from cluster import ROOT, Processes
from lib.client_load import Figures, Generator
from lib.launcher import (
    EtcdLauncher,
    Launcher,
    QuorateLauncher,
    clean_environment,
    require_running,
)
from lib.processes import proc_field
from lib.waiting import Waiter

from suites.bench_scale import profile

FOLDER = ROOT / "target" / "bench-scale"
OBJECT_BYTES = 2_048
CLIENTS = 64
MIB = 1 << 20
ETCD_FLAGS = ("--quota-backend-bytes", 1 << 36, "--log-level", "error")
# The log, the state and two snapshots.
DISK_COPIES = 4
SAMPLE_SECONDS = 0.5
# A cluster that uses less than this share of a core has no background work.
IDLE_CORES = 0.1
# From Linux; the module `mmap` lacks it.
MAP_LOCKED = 0x2000


@dataclasses.dataclass(frozen=True)
class System:
    name: str
    binary: Path

    @property
    def is_etcd(self) -> bool:
        return self.name == "etcd"


@dataclasses.dataclass(frozen=True)
class Trial:
    """`record` takes a row's title and its value. `profiles` collects the files of samples by title."""

    system: System
    options: argparse.Namespace
    record: Callable[[str, float], None]
    profiles: dict[str, Path]

    def profiled(self, title: str) -> contextlib.AbstractContextManager[None]:
        if not self.options.profile or self.system.name != "quorate":
            return contextlib.nullcontext()
        self.profiles[title] = FOLDER / (re.sub(r"\W+", "-", title) + ".perf")
        return profile.sampling(self.profiles[title])

    @contextlib.contextmanager
    def cluster(self, members: int, data_bytes: int, flags: Sequence[object] = (), wrapper: Sequence[str] = ()) -> Iterator["Cluster"]:
        report.need_disk(FOLDER, members * data_bytes * DISK_COPIES, self.options.disk_factor)
        own_flags = {"etcd": ETCD_FLAGS, "quorate": self.options.flags}.get(self.system.name, ())
        kind = EtcdLauncher if self.system.is_etcd else QuorateLauncher
        with Processes(FOLDER / self.system.name) as processes:
            launcher = kind(self.system.binary, processes, [*own_flags, *flags], clean_environment(), self.options.timeout)
            try:
                for number in range(members):
                    launcher.add(f"n{number + 1}").wrapper = wrapper
                launcher.bootstrap()
                yield Cluster(launcher, self.options)
            except Exception:
                # A member's exit explains more than the error of its client.
                require_running(processes)
                raise
            finally:
                # The data is deleted, so a clean shutdown would only take time.
                for _, child in processes.children:
                    child.kill()


class Cluster:
    def __init__(self, launcher: Launcher, options: argparse.Namespace) -> None:
        self.launcher, self.processes, self.options = launcher, launcher.processes, options
        self.members = launcher.running

    def wait_until(self, event: str, probe: Callable[[], object], poll_seconds: float = 0.025) -> float:
        """Returns the seconds waited."""
        waiter = Waiter(self.options.timeout, poll_seconds, check=lambda: require_running(self.processes), logs=self.processes.folder)
        return waiter.seconds_until(event, probe)

    def objects(self, keys: int, value_bytes: int = OBJECT_BYTES, resource: str = "pods") -> Generator:
        addresses = [self.launcher.nodes[name].client for name in self.members]
        flags = ["--compressible", self.options.compressible]
        return Generator(self.options.client, self.processes, addresses, keys, value_bytes, resource, flags)

    def fill(self, objects: Generator, *flags: object) -> Figures:
        return objects.complete(self.options.timeout, "fill", CLIENTS, *flags)

    def open(self, name: str, path: str, body: bytes | None = None) -> Any:
        """The open response, or None if the member is overloaded or did not finish in time."""
        request = urllib.request.Request(self.launcher.urls[name] + path, body, {"Content-Type": "application/json"})
        try:
            return urllib.request.urlopen(request, timeout=self.options.timeout)
        except urllib.error.HTTPError as error:
            if error.code == HTTPStatus.TOO_MANY_REQUESTS or error.code >= HTTPStatus.INTERNAL_SERVER_ERROR:
                return None
            raise

    def try_call(self, path: str, **arguments: object) -> dict[str, Any] | None:
        """One call through etcd's JSON gateway."""
        with self.open(self.members[0], f"/v3/{path}", json.dumps(arguments).encode()) or contextlib.nullcontext() as response:
            return json.load(response) if response else None

    def call(self, path: str, **arguments: object) -> dict[str, Any]:
        return Waiter(self.options.timeout, SAMPLE_SECONDS).until(f"{path} succeeds", lambda: self.try_call(path, **arguments))

    def build_snapshot(self, name: str) -> None:
        """Makes a member of Quorate build a snapshot, without downloading it."""
        Waiter(self.options.timeout).until(f"{name} has a snapshot", lambda: self.open(name, "/v1/snapshot")).close()

    def metric(self, name: str, series: str) -> float:
        """A series without labels; 0 if it is absent."""
        with urllib.request.urlopen(f"{self.launcher.urls[name]}/metrics", timeout=self.options.timeout) as response:
            value = response.read().decode().partition(f"\n{series} ")[2].partition("\n")[0]
        return float(value or 0)

    def proc_field(self, name: str, file: str, field: str) -> int:
        """A number from the member's folder in /proc; 0 if the member has exited."""
        return proc_field(self.launcher.process(name).pid, file, field)

    def heap_mib(self) -> float:
        """The largest member's anonymous resident memory."""
        return max(self.proc_field(name, "status", "RssAnon") for name in self.members) / 1024

    def settle(self) -> None:
        """Waits for background work to end, but not for long."""
        deadline = time.monotonic() + self.options.settle_seconds
        while time.monotonic() < deadline:
            before = self.processes.cpu_seconds()
            time.sleep(SAMPLE_SECONDS)
            if self.processes.cpu_seconds() - before < IDLE_CORES * SAMPLE_SECONDS:
                return

    @contextlib.contextmanager
    def cached(self) -> Iterator[None]:
        """Keeps the files of Quorate's state in the page cache. Some virtual machines evict idle pages within seconds."""
        with contextlib.ExitStack() as mappings:
            for name in self.members:
                for path in (self.launcher.nodes[name].data / "state").rglob("*"):
                    # An empty file can't be mapped.
                    with contextlib.suppress(FileNotFoundError, IsADirectoryError, ValueError), path.open("rb") as file:
                        mappings.enter_context(mmap.mmap(file.fileno(), 0, mmap.MAP_SHARED | MAP_LOCKED, mmap.PROT_READ))
            yield

    @contextlib.contextmanager
    def peaks(self) -> Iterator[Figures]:
        """Samples the largest member's `heap` in MiB and `disk` in bytes. Hard links count once."""
        peaks, is_done = {"heap": 0.0, "disk": 0.0}, threading.Event()

        def sample() -> None:
            while True:
                is_last = is_done.wait(SAMPLE_SECONDS)
                peaks["heap"] = max(peaks["heap"], self.heap_mib())
                peaks["disk"] = max(peaks["disk"], *map(self.processes.disk_bytes, self.members))
                if is_last:
                    return

        with concurrent.futures.ThreadPoolExecutor(1) as pool:
            sampling = pool.submit(sample)
            try:
                yield peaks
            finally:
                is_done.set()
            sampling.result()
