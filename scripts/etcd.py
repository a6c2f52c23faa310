"""An etcd cluster on loopback and its load generator, for the scripts that compare Quorate with etcd."""

import json
import shutil
import subprocess
import urllib.request
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from cluster import NODES, ROOT, Failure, Processes, load, run
from launcher import EtcdLauncher

REQUEST_SECONDS_MAX = 60
ETCD_FLAGS = ("--initial-cluster-token", "bench", "--quota-backend-bytes", 8 << 30, "--log-level", "error")


def find_etcd(named: str | None) -> Path:
    """The given etcd binary, or else the one in the PATH."""
    if named:
        return Path(named)
    if installed := shutil.which("etcd"):
        return Path(installed)
    raise Failure("there is no etcd: apt-get install etcd-server, or name one with --etcd PATH")


def build_load(named: Path | None, package: str = "etcd-load", example: str | None = None) -> Path:
    """The given program, or else a release build of the package's load generator or of another of its examples."""
    if named:
        return named
    target = ROOT / "target" / package
    arguments = ["--example", example or package, "--manifest-path", f"scripts/{package}/Cargo.toml", "--target-dir", target]
    run(["cargo", "build", "--release", "--locked", *arguments])
    return target / "release" / "examples" / (example or package)


class Etcd:
    """Three etcd members. `flags` are added to their command lines."""

    def __init__(self, binary: Path, load_binary: Path, flags: Iterable[object] = ()) -> None:
        self.binary, self.load_binary, self.flags = binary, load_binary, list(flags)
        self.addresses: list[str] = []

    def version(self) -> str:
        text = subprocess.run([self.binary, "--version"], capture_output=True, text=True, check=True).stdout
        return text.splitlines()[0].replace("etcd Version:", "etcd").strip()

    def start(self, processes: Processes) -> None:
        launcher = EtcdLauncher(self.binary, processes, [*ETCD_FLAGS, *self.flags])
        self.addresses = [launcher.add(name).client for name in NODES]
        launcher.bootstrap()

    def load(self, kind: str, clients: int, seconds: float, keys: int, value_bytes: int, flags: Iterable[object] = ()) -> dict[str, Any]:
        command = [self.load_binary, kind, "--clients", clients, "--duration", f"{round(seconds * 1000)}ms", "--warmup", "0s"]
        command += ["--keys", keys, "--value-size", value_bytes, "--endpoint", ",".join(self.addresses), *flags]
        found: dict[str, Any] = load(command, seconds)
        return found

    def gateway(self, address: str, path: str, arguments: dict[str, Any]) -> Any:
        """One call through a member's JSON gateway."""
        request = urllib.request.Request(f"http://{address}/v3/{path}", json.dumps(arguments).encode(), {"Content-Type": "application/json"})
        with urllib.request.urlopen(request, timeout=REQUEST_SECONDS_MAX) as answer:
            return json.load(answer)
