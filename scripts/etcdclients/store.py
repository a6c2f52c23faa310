"""The cluster under test: three members of Quorate or of etcd, behind one interface."""

import base64
import shutil
import signal
from abc import ABC, abstractmethod
from pathlib import Path
from typing import Any

from cluster import NODES, Processes, Quorate, free_ports
from etcd import Etcd

from .checks import WAIT_SECONDS, metric, request, until

# Longer timers than the default, so that a busy machine causes no elections.
QUORATE_FLAGS = ("--rtt", "100ms")


def encoded(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


class Store(ABC):
    leader_metric: str

    def __init__(self, binary: Path, processes: Processes) -> None:
        self.binary, self.processes = binary, processes
        self.urls: dict[str, str] = {}
        self.killed: dict[str, Any] = {}

    @abstractmethod
    def wait_ready(self, name: str) -> None:
        """Waits until a member serves."""

    @abstractmethod
    def start_learner(self, name: str, peer_url: str, initial_cluster: str) -> None:
        """Starts the member that `etcdctl member add --learner` has announced."""

    def endpoints(self) -> str:
        return ",".join(self.urls.values())

    def leader(self) -> str:
        def find() -> str | None:
            running = (name for name in self.urls if name not in self.killed)
            leaders = [name for name in running if metric(request(f"{self.urls[name]}/metrics"), self.leader_metric)]
            return leaders[0] if len(leaders) == 1 else None

        return until("the store has a leader", find)

    def urls_leader_first(self) -> list[str]:
        leader = self.leader()
        return [self.urls[name] for name in sorted(self.urls, key=lambda name: name != leader)]

    def kill(self, name: str) -> None:
        self.killed[name] = dict(self.processes.children)[name].args
        self.processes.stop(name, signal.SIGKILL)

    def restart(self, name: str) -> None:
        self.processes.start(name, self.killed.pop(name))
        self.wait_ready(name)

    def gateway(self, path: str, body: dict[str, Any]) -> Any:
        """Calls the JSON gateway of a running member."""
        url = next(url for name, url in self.urls.items() if name not in self.killed)
        return request(f"{url}/v3/{path}", "POST", body)

    def prefix(self, prefix: str, **options: object) -> Any:
        end = prefix[:-1] + chr(ord(prefix[-1]) + 1)
        return self.gateway("kv/range", {"key": encoded(prefix), "range_end": encoded(end), **options})


class QuorateStore(Store):
    leader_metric = "quorate_raft_is_leader"

    def __init__(self, binary: Path, processes: Processes) -> None:
        super().__init__(binary, processes)
        self.cluster = Quorate(binary, flags=QUORATE_FLAGS, start_seconds_max=WAIT_SECONDS)
        self.cluster.start(processes)
        self.urls = self.cluster.urls

    def wait_ready(self, name: str) -> None:
        self.cluster.wait_ready(self.processes, name)

    def flag(self, name: str, flag: str) -> str:
        """The value of a flag with which a member was first started."""
        command = self.cluster.commands[name]
        return str(command[command.index(flag) + 1])

    def wipe(self) -> None:
        """Kills all members and deletes their data, so that another cluster can take their addresses."""
        for name in NODES:
            self.processes.stop(name, signal.SIGKILL)
            shutil.rmtree(self.flag(name, "--data-dir"))

    def member_flags(self, name: str) -> list[str]:
        return [word for flag in ("--name", "--data-dir", "--peer-addr") for word in (flag, self.flag(name, flag))]

    def first_member_flags(self) -> list[str]:
        """The flags with which `restore` and `migrate` create the first member's data directory."""
        return [*self.member_flags(NODES[0]), "--client-url", self.urls[NODES[0]]]

    def start_from_first_member(self) -> None:
        """Starts the first member from its data directory, and lets the others join."""
        for name in NODES:
            join = [] if name == NODES[0] else ["--join", self.flag(NODES[0], "--peer-addr")]
            command = [self.binary, "serve", *self.member_flags(name), "--client-addr", self.flag(name, "--client-addr")]
            self.processes.start(name, [*command, *join, *QUORATE_FLAGS])
            self.wait_ready(name)

    def start_learner(self, name: str, peer_url: str, initial_cluster: str) -> None:
        address = f"127.0.0.1:{free_ports(1)[0]}"
        command = [self.binary, "serve", "--name", name, "--data-dir", self.processes.folder / name, "--client-addr", address]
        command += ["--peer-addr", peer_url.removeprefix("http://"), "--join", self.flag(NODES[0], "--peer-addr"), *QUORATE_FLAGS]
        self.processes.start(name, command)


class EtcdStore(Store):
    leader_metric = "etcd_server_is_leader"

    def __init__(self, binary: Path, processes: Processes) -> None:
        super().__init__(binary, processes)
        cluster = Etcd(binary, load_binary=Path(), flags=("--logger", "zap"))
        cluster.start(processes)
        self.urls = {name: f"http://{address}" for name, address in zip(NODES, cluster.addresses, strict=True)}

    def wait_ready(self, name: str) -> None:
        until(f"{name} is healthy", lambda: request(f"{self.urls[name]}/health")["health"] == "true")

    def start_learner(self, name: str, peer_url: str, initial_cluster: str) -> None:
        url = f"http://127.0.0.1:{free_ports(1)[0]}"
        command = [self.binary, "--name", name, "--data-dir", self.processes.folder / name]
        command += ["--listen-client-urls", url, "--advertise-client-urls", url]
        command += ["--listen-peer-urls", peer_url, "--initial-advertise-peer-urls", peer_url]
        self.processes.start(name, [*command, "--initial-cluster", initial_cluster, "--initial-cluster-state", "existing"])
