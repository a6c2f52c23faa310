"""A cluster of etcd on loopback and its load generator, for the scripts here that compare with it. No script of its own."""

import json
import shutil
import subprocess
import urllib.request
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from cluster import NODES, ROOT, Failure, Processes, free_ports, load, run

ASK_SECONDS_MAX = 60


def find_etcd(named: str | None) -> Path:
    """The etcd binary: named, or installed."""
    if named:
        return Path(named)
    if installed := shutil.which("etcd"):
        return Path(installed)
    raise Failure("there is no etcd: apt-get install etcd-server, or name one with --etcd PATH")


def build_load(named: Path | None) -> Path:
    """The load generator: named, or a release build."""
    if named:
        return named
    target = ROOT / "target" / "etcd-load"
    what = ["--example", "etcd-load", "--manifest-path", "scripts/etcd-load/Cargo.toml", "--target-dir", target]
    run(["cargo", "build", "--release", "--locked", *what])
    return target / "release" / "examples" / "etcd-load"


class Etcd:
    """Three etcd members. `flags` are further ones of theirs."""

    def __init__(self, binary: Path, load_binary: Path, flags: Iterable[object] = ()) -> None:
        self.binary, self.load_binary, self.flags = binary, load_binary, list(flags)
        self.addresses: list[str] = []

    def version(self) -> str:
        text = subprocess.run([self.binary, "--version"], capture_output=True, text=True, check=True).stdout
        return text.splitlines()[0].replace("etcd Version:", "etcd").strip()

    def start(self, processes: Processes) -> None:
        ports = free_ports(2 * len(NODES))
        peers = {name: f"http://127.0.0.1:{ports[2 * i + 1]}" for i, name in enumerate(NODES)}
        self.addresses = [f"127.0.0.1:{ports[2 * i]}" for i in range(len(NODES))]
        for name, address in zip(NODES, self.addresses, strict=True):
            command = [self.binary, "--name", name, "--data-dir", processes.folder / name]
            command += ["--listen-client-urls", f"http://{address}", "--advertise-client-urls", f"http://{address}"]
            command += ["--listen-peer-urls", peers[name], "--initial-advertise-peer-urls", peers[name]]
            command += ["--initial-cluster", ",".join(f"{peer}={url}" for peer, url in peers.items())]
            command += ["--initial-cluster-state", "new", "--initial-cluster-token", "bench"]
            command += ["--quota-backend-bytes", 8 << 30, "--log-level", "error", *self.flags]
            processes.start(name, command)
        for address in self.addresses:
            processes.wait_ready(f"http://{address}/health", lambda body: json.loads(body).get("health") == "true")

    def load(self, kind: str, clients: int, seconds: float, keys: int, value_bytes: int, flags: Iterable[object] = ()) -> dict[str, Any]:
        command = [self.load_binary, kind, "--clients", clients, "--duration", f"{round(seconds * 1000)}ms", "--warmup", "0s"]
        command += ["--keys", keys, "--value-size", value_bytes, "--endpoint", ",".join(self.addresses), *flags]
        found: dict[str, Any] = load(command, seconds)
        return found

    def ask(self, address: str, path: str, what: dict[str, Any]) -> Any:
        """One call by way of a member's JSON gateway."""
        request = urllib.request.Request(f"http://{address}/v3/{path}", json.dumps(what).encode(), {"Content-Type": "application/json"})
        with urllib.request.urlopen(request, timeout=ASK_SECONDS_MAX) as answer:
            return json.load(answer)
