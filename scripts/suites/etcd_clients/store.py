"""The cluster under test: members of Quorate or of etcd, behind one interface."""

import base64
import shutil
import ssl
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from cluster import NODES, Processes
from lib.checks import WAIT_SECONDS, metric, request, wait_until
from lib.launcher import ETCD_FLAGS, EtcdLauncher, Launcher, QuorateLauncher

# Longer timers than the default, so that a busy machine causes no elections.
QUORATE_FLAGS = ("--rtt", "100ms")


def encoded(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def decoded(text: str) -> str:
    return base64.b64decode(text).decode()


def prefix_range(prefix: str) -> dict[str, str]:
    return {"key": encoded(prefix), "range_end": encoded(prefix[:-1] + chr(ord(prefix[-1]) + 1))}


class Store:
    """Bootstraps the cluster. `urls` has the initial members only."""

    tls: ssl.SSLContext | None = None

    def __init__(self, launcher: Launcher, leader_metric: str, names: Iterable[str] = NODES) -> None:
        self.launcher, self.leader_metric = launcher, leader_metric
        self.urls = {name: launcher.add(name).url for name in names}
        launcher.bootstrap()

    def start_learner(self, name: str, peer_url: str, initial_cluster: str) -> None:
        """Starts the member that `etcdctl member add --learner` has announced."""
        self.launcher.add(name, peer=peer_url.removeprefix("http://"))
        if isinstance(self.launcher, EtcdLauncher):
            self.launcher.launch(name, "--initial-cluster", initial_cluster, "--initial-cluster-state", "existing")
        else:
            self.launcher.launch(name, "--join", self.launcher.nodes[NODES[0]].peer)

    def endpoints(self) -> str:
        return ",".join(self.urls.values())

    def leader_now(self) -> str | None:
        running = (name for name in self.urls if name in self.launcher.running)
        leaders = [name for name in running if metric(request(f"{self.urls[name]}/metrics", tls=self.tls), self.leader_metric)]
        return leaders[0] if len(leaders) == 1 else None

    def leader(self) -> str:
        return wait_until("the store has a leader", self.leader_now)

    def urls_leader_first(self) -> list[str]:
        leader = self.leader()
        return [self.urls[name] for name in sorted(self.urls, key=lambda name: name != leader)]

    def headers(self, url: str) -> dict[str, str]:
        """The credentials for a request to this member."""
        return {}

    def gateway(self, path: str, body: dict[str, Any]) -> Any:
        """Calls the JSON gateway of a running member."""
        url = next(url for name, url in self.urls.items() if name in self.launcher.running)
        return request(f"{url}/v3/{path}", "POST", body, self.headers(url), self.tls)

    def prefix(self, prefix: str, **options: object) -> Any:
        return self.gateway("kv/range", {**prefix_range(prefix), **options})


def etcd_store(binary: Path, processes: Processes) -> Store:
    launcher = EtcdLauncher(binary, processes, [*ETCD_FLAGS, "--logger", "zap"], start_seconds_max=WAIT_SECONDS)
    return Store(launcher, "etcd_server_is_leader")


class QuorateStore(Store):
    """Adds the steps that replace the cluster with a restored or migrated one."""

    launcher: QuorateLauncher

    def __init__(self, binary: Path, processes: Processes) -> None:
        self.binary = binary
        launcher = QuorateLauncher(binary, processes, QUORATE_FLAGS, start_seconds_max=WAIT_SECONDS)
        super().__init__(launcher, "quorate_raft_is_leader")

    def wipe(self) -> None:
        """Kills all members and deletes their data, so that another cluster can take their addresses."""
        for name in NODES:
            self.launcher.stop(name)
            shutil.rmtree(self.launcher.nodes[name].data)

    def first_member_flags(self) -> list[object]:
        """The flags with which `restore` and `migrate` create the first member's data directory."""
        node = self.launcher.nodes[NODES[0]]
        return ["--name", node.name, "--data-dir", node.data, "--peer-addr", node.peer, "--client-url", node.url]

    def start_from_first_member(self) -> None:
        """Starts the first member from its data directory, and lets the others join."""
        for name in NODES:
            join = [] if name == NODES[0] else ["--join", self.launcher.nodes[NODES[0]].peer]
            self.launcher.launch(name, *join)
            self.launcher.wait_ready(name)
