"""Starts, stops and restarts the nodes of a Quorate or etcd cluster.

    with Processes(folder) as processes:
        launcher = QuorateLauncher(binary, processes)
        for name in NODES:
            launcher.add(name)
        launcher.bootstrap()

A benchmark that needs only a default cluster and its load generator uses `cluster.Quorate`.
"""

import abc
import contextlib
import dataclasses
import functools
import http.client
import json
import os
import signal
import ssl
import subprocess
from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path

from cluster import START_SECONDS_MAX, Failure, Processes, free_ports

from lib.processes import output_of
from lib.waiting import Waiter

PROBE_SECONDS_MAX = 5
# What a request raises while its server is down or starting.
CONNECTION_ERRORS = (OSError, http.client.HTTPException)
# For an etcd that Quorate is compared with.
ETCD_FLAGS = ("--initial-cluster-token", "bench", "--quota-backend-bytes", 8 << 30, "--log-level", "error")
# For a node whose clients are in another network namespace. A variable, because releases up to 0.4.0 reject the flag.
ALLOW_ANONYMOUS = {"QUORATE_ALLOW_ANONYMOUS": "true"}


def clean_environment() -> dict[str, str]:
    """The environment without the developer's own endpoint, token or settings, which would change a test."""
    return {name: value for name, value in os.environ.items() if not name.startswith(("QUORATE_", "ETCD_"))}


def require_running(processes: Processes, names: Collection[str] | None = None) -> None:
    """Fails, with the end of its log, if one of the named processes has exited. Checks all by default."""
    for name, child in processes.children:
        if (names is None or name in names) and child.poll() is not None:
            log = processes.folder / f"{name}.log"
            tail = log.read_text(errors="replace")[-2000:]
            raise Failure(f"{name} exited with {child.returncode}; {log} ends with:\n{tail}")


def create_certificates(binary: Path, folder: Path, names: Iterable[str]) -> None:
    """Creates certificates for nodes on 127.0.0.1, and their CA unless the folder has one."""
    nodes = (f"--node={name}=127.0.0.1" for name in names)
    output_of([binary, "tls", "init", "--dir", folder, *nodes], 120, clean_environment())


def tls_flags(folder: Path, name: str) -> list[object]:
    """The flags with which a Quorate node uses the files of `create_certificates`."""
    return ["--tls-cert", folder / f"{name}.crt", "--tls-key", folder / f"{name}.key", "--tls-ca", folder / "ca.crt"]


def serve_command(binary: Path, name: str, data: Path, client: str, peer: str) -> list[object]:
    return [binary, "serve", "--name", name, "--data-dir", data, "--client-addr", client, "--peer-addr", peer]


@dataclasses.dataclass
class Node:
    """The settings of one node. Addresses are `host:port`. A change takes effect at the next launch."""

    name: str
    data: Path
    client: str
    peer: str
    scheme: str = "http"
    # The address that other members connect to, if it is not `peer`: a proxy's, for example.
    advertised_peer: str | None = None
    # The addresses that the node listens on and advertises for clients, if they are not `client`.
    listen_client: str | None = None
    advertised_client: str | None = None
    # Added to the flags and the environment that all nodes share.
    flags: list[object] = dataclasses.field(default_factory=list)
    environment: dict[str, str] = dataclasses.field(default_factory=dict)
    # A command that runs the node, such as `nsenter`.
    wrapper: Sequence[str] = ()
    # The extra flags of the last launch, which a restart repeats.
    launch_flags: Sequence[object] = ()

    @property
    def url(self) -> str:
        return f"{self.scheme}://{self.client}"


def quorate_command(binary: Path, node: Node) -> list[object]:
    command = serve_command(binary, node.name, node.data, node.listen_client or node.client, node.peer)
    if node.advertised_peer:
        command += ["--advertise-peer-addr", node.advertised_peer]
    if node.advertised_client:
        command += ["--advertise-client-url", f"{node.scheme}://{node.advertised_client}"]
    return command


def etcd_flags(node: Node, peer_scheme: str = "http") -> list[object]:
    """A node's name, data directory and addresses, for etcd and for `quorate etcd`."""
    return [
        "--name", node.name, "--data-dir", node.data,
        "--listen-client-urls", f"{node.scheme}://{node.listen_client or node.client}",
        "--advertise-client-urls", f"{node.scheme}://{node.advertised_client or node.client}",
        "--listen-peer-urls", f"{peer_scheme}://{node.peer}",
        "--initial-advertise-peer-urls", f"{peer_scheme}://{node.advertised_peer or node.peer}",
    ]


class Launcher(abc.ABC):
    """The nodes of one cluster. `processes` stops them in the end, and can be shared with other clusters."""

    def __init__(
        self,
        binary: Path,
        processes: Processes,
        flags: Iterable[object] = (),
        environment: Mapping[str, str] = os.environ,
        start_seconds_max: float = START_SECONDS_MAX,
    ) -> None:
        self.binary, self.processes, self.flags = binary, processes, list(flags)
        self.environment, self.start_seconds_max = dict(environment), start_seconds_max
        self.nodes: dict[str, Node] = {}
        # The nodes that were launched and not stopped, oldest first.
        self.running: list[str] = []
        self.ca: Path | None = None

    @abc.abstractmethod
    def command(self, node: Node) -> list[object]:
        """The program, with the flags for the node's name, data directory and addresses."""

    @abc.abstractmethod
    def initial_cluster(self) -> str:
        """The value of `--initial-cluster` that lists all nodes."""

    @abc.abstractmethod
    def is_ready(self, name: str) -> bool: ...

    @property
    def urls(self) -> dict[str, str]:
        return {name: node.url for name, node in self.nodes.items()}

    def add(self, name: str, client: str | None = None, peer: str | None = None) -> Node:
        """Declares a node without starting it. An address defaults to a free port on loopback."""
        # The port of a node that is not running looks free too.
        taken = {client, peer, *(address for node in self.nodes.values() for address in (node.client, node.peer))}
        free = {f"127.0.0.1:{port}" for port in free_ports(len(taken) + 2)} - taken
        self.nodes[name] = Node(name, self.processes.folder / name, client or free.pop(), peer or free.pop())
        return self.nodes[name]

    def launch(self, name: str, *flags: object) -> None:
        """Starts a node with extra flags, such as `--join`. Does not wait for it."""
        node = self.nodes[name]
        node.launch_flags = flags
        command = [*node.wrapper, *self.command(node), *node.flags, *self.flags, *flags]
        self.processes.start(name, command, self.environment | node.environment)
        if name not in self.running:
            self.running.append(name)

    def launch_all(self) -> None:
        """Starts all nodes as the members of a new cluster. Does not wait for them."""
        for name in self.nodes:
            self.launch(name, "--initial-cluster", self.initial_cluster())

    def relaunch(self, name: str) -> None:
        self.launch(name, *self.nodes[name].launch_flags)

    def bootstrap(self) -> None:
        """Starts all nodes as the members of a new cluster, and waits until they are ready."""
        self.launch_all()
        self.wait_ready(*self.nodes)

    def start(self, *names: str) -> None:
        """Starts stopped nodes as they last ran, and waits until they are ready."""
        for name in names:
            self.relaunch(name)
        self.wait_ready(*names)

    def wait_ready(self, *names: str) -> None:
        """Fails at once if any node of this cluster has exited."""
        check = functools.partial(require_running, self.processes, self.running)
        waiter = Waiter(self.start_seconds_max, retry_on=CONNECTION_ERRORS, check=check, logs=self.processes.folder)
        for name in names:
            waiter.until(f"{name} is ready", functools.partial(self.is_ready, name))

    def stop(self, name: str, how: signal.Signals = signal.SIGKILL) -> None:
        self.processes.stop(name, how)
        self.running.remove(name)

    def process(self, name: str) -> "subprocess.Popen[bytes]":
        return dict(self.processes.children)[name]

    def connect(self, name: str, timeout: float) -> http.client.HTTPConnection:
        """A connection to the node's client port."""
        node = self.nodes[name]
        if node.scheme == "https":
            context = ssl.create_default_context(cafile=self.ca)
            return http.client.HTTPSConnection(node.client, timeout=timeout, context=context)
        return http.client.HTTPConnection(node.client, timeout=timeout)

    def probe(self, name: str, path: str) -> bytes | None:
        """The response to a GET request, or None unless its status is 200."""
        with contextlib.closing(self.connect(name, PROBE_SECONDS_MAX)) as connection:
            connection.request("GET", path)
            response = connection.getresponse()
            return response.read() if response.status == 200 else None


class QuorateLauncher(Launcher):
    def command(self, node: Node) -> list[object]:
        return quorate_command(self.binary, node)

    def initial_cluster(self) -> str:
        return ",".join(f"{name}={node.advertised_peer or node.peer}" for name, node in self.nodes.items())

    def is_ready(self, name: str) -> bool:
        return self.probe(name, "/readyz") is not None

    def enable_tls(self, folder: Path, *names: str) -> None:
        """Creates certificates in the folder. The nodes use them from their next launch on."""
        create_certificates(self.binary, folder, names)
        self.ca = folder / "ca.crt"
        for name in names:
            self.nodes[name].scheme = "https"
            self.nodes[name].flags += tls_flags(folder, name)


class EtcdLauncher(Launcher):
    def command(self, node: Node) -> list[object]:
        return [self.binary, *etcd_flags(node)]

    def initial_cluster(self) -> str:
        return ",".join(f"{name}=http://{node.advertised_peer or node.peer}" for name, node in self.nodes.items())

    def is_ready(self, name: str) -> bool:
        return json.loads(self.probe(name, "/health") or "{}").get("health") == "true"
