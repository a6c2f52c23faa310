"""Builds and runs etcd-client-load, the load generator that is built on the etcd-client crate."""

import contextlib
import dataclasses
import json
import select
import subprocess
from collections.abc import Iterator, Sequence
from pathlib import Path

from cluster import ROOT, Failure, Processes, run

PACKAGE = "etcd-client-load"
CONNECTIONS = 16
# Longer than the generator repeats a request.
OUTPUT_SECONDS_MAX = 240

Figures = dict[str, float]


def build_load(example: str = PACKAGE) -> Path:
    """A release build of the load generator, or of another example of its package."""
    target = ROOT / "target" / PACKAGE
    arguments = ["--example", example, "--manifest-path", f"scripts/tools/{PACKAGE}/Cargo.toml", "--target-dir", target]
    run(["cargo", "build", "--release", "--locked", *arguments])
    return target / "release" / "examples" / example


class RunningLoad:
    """A generator that has connected and started."""

    def __init__(self, child: "subprocess.Popen[bytes]", kind: str, processes: Processes) -> None:
        assert child.stdin and child.stdout
        self.child, self.stdin, self.stdout = child, child.stdin, child.stdout
        self.kind, self.processes = kind, processes
        self.read_line(OUTPUT_SECONDS_MAX)
        self.cpu_seconds = processes.cpu_seconds()

    def read_line(self, seconds_max: float) -> bytes:
        if not select.select([self.stdout], [], [], seconds_max)[0]:
            raise Failure(f"the load '{self.kind}' took more than {seconds_max:g} s; logs in {self.processes.folder}")
        if not (line := self.stdout.readline()):
            raise Failure(f"the load '{self.kind}' exited with {self.child.wait()}; logs in {self.processes.folder}")
        return line

    def read_figures(self, seconds_max: float) -> Figures:
        """The generator's figures, and as `cpu` the microseconds of all servers per item."""
        figures: Figures = json.loads(self.read_line(seconds_max))
        before, self.cpu_seconds = self.cpu_seconds, self.processes.cpu_seconds()
        return figures | {"cpu": (self.cpu_seconds - before) * 1e6 / max(1, figures["items"])}

    def lap(self) -> Figures:
        """The figures since the last lap."""
        with contextlib.suppress(BrokenPipeError):
            self.stdin.write(b"\n")
        return self.read_figures(OUTPUT_SECONDS_MAX)

    def wait(self, seconds_max: float) -> Figures:
        """The figures since the last lap, when the load has ended."""
        figures = self.read_figures(seconds_max)
        if self.child.wait(OUTPUT_SECONDS_MAX) != 0:
            raise Failure(f"the load '{self.kind}' exited with {self.child.returncode}")
        return figures

    def stop(self) -> Figures:
        """The figures since the last lap, including the requests in flight."""
        self.stdin.close()
        return self.wait(OUTPUT_SECONDS_MAX)


@dataclasses.dataclass(frozen=True)
class Generator:
    """The generator for one set of objects in one cluster."""

    binary: Path
    processes: Processes
    addresses: Sequence[str]
    keys: int
    value_bytes: int
    resource: str = "pods"
    flags: Sequence[object] = ()

    @property
    def prefix(self) -> str:
        return f"/registry/{self.resource}/"

    @contextlib.contextmanager
    def start(self, kind: str, clients: int, *flags: object) -> Iterator[RunningLoad]:
        # In a folder, so that `Processes` removes the file with the data.
        revisions = self.processes.folder / "revisions"
        revisions.mkdir(exist_ok=True)
        command = [
            self.binary, kind, "--endpoint", ",".join(self.addresses), "--connections", CONNECTIONS,
            "--clients", clients, "--keys", self.keys, "--value-size", self.value_bytes, "--prefix", self.prefix,
            "--revisions", revisions / self.resource, *self.flags, *flags,
        ]
        with subprocess.Popen(list(map(str, command)), stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as child:
            try:
                yield RunningLoad(child, kind, self.processes)
            finally:
                child.kill()

    def run_for(self, seconds: float, kind: str, clients: int, *flags: object) -> Figures:
        with self.start(kind, clients, "--duration", f"{round(seconds * 1000)}ms", *flags) as load:
            return load.wait(seconds + OUTPUT_SECONDS_MAX)

    def complete(self, seconds_max: float, kind: str, clients: int, *flags: object) -> Figures:
        """Runs a load that ends by itself."""
        with self.start(kind, clients, *flags) as load:
            return load.wait(seconds_max)
