"""A cluster of etcd or Quorate whose zones are a round trip apart. No script of its own."""

import contextlib
import dataclasses
import math
import os
import subprocess
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from cluster import Failure, Processes
from links import Links, caller_by_process

from wanlib.clients import ERRORS, Address, Client, Gateway, Grpc, Http

# Below the range of ephemeral ports, so that no connection takes the port of a member while it is down.
CLIENT_PORT, PEER_PORT, PROXY_PORT = 26480, 26481, 26482
SETTLE_SECONDS_MAX = 60
POLL_SECONDS = 0.05
STATUS_SECONDS_MAX = 2.0


@dataclasses.dataclass
class Member:
    name: str
    zone: str
    host: str
    # The port at which the other members call it.
    advertised_port: int = PROXY_PORT
    # What its command is put behind, to run in a network namespace.
    prefix: Sequence[str] = ()

    @property
    def client(self) -> Address:
        return self.host, CLIENT_PORT


def members_of(zones: Sequence[int]) -> list[Member]:
    """Members n1, n2, … in zones dc1, dc2, …, on loopback addresses that no other run uses."""
    names = [f"dc{number}" for number, count in enumerate(zones, 1) for _ in range(count)]
    network = f"127.{192 + (os.getpid() >> 8) % 63}.{os.getpid() % 256}"
    return [Member(f"n{number}", zone, f"{network}.{number}") for number, zone in enumerate(names, 1)]


def output_of(binary: Path, *words: str) -> str:
    try:
        return subprocess.run([binary, *words], capture_output=True, text=True, check=True, timeout=60).stdout
    except OSError as error:
        raise Failure(f"{binary} cannot be run: {error.strerror}") from error


class EtcdStore:
    title = "etcd"

    def __init__(self, binary: Path) -> None:
        self.binary = binary
        self.version = output_of(binary, "--version").partition("\n")[0].replace("etcd Version:", "etcd")

    def timers(self, rtt_ms: float) -> list[str]:
        """The defaults, until etcd's tuning guide asks for more. Pre-vote is the default since 3.5."""
        heartbeat = max(100, math.ceil(rtt_ms))
        return [f"--heartbeat-interval={heartbeat}", f"--election-timeout={10 * heartbeat}", "--pre-vote=true"]

    def command(self, member: Member, members: list[Member], data: Path) -> list[object]:
        client = f"http://{member.host}:{CLIENT_PORT}"
        peers = {one.name: f"http://{one.host}:{one.advertised_port}" for one in members}
        return [
            self.binary, "--name", member.name, "--data-dir", data, "--logger", "zap", "--log-level", "warn",
            "--listen-client-urls", client, "--advertise-client-urls", client,
            "--listen-peer-urls", f"http://{member.host}:{PEER_PORT}", "--initial-advertise-peer-urls", peers[member.name],
            "--initial-cluster", ",".join(f"{name}={url}" for name, url in peers.items()),
        ]

    def client(self, protocol: str, member: Member) -> Client:
        return Grpc(member.client) if protocol == "gRPC" else Gateway(member.client)


class QuorateStore:
    def __init__(self, binary: Path, read_leases: bool) -> None:
        self.binary, self.read_leases = binary, read_leases
        self.title = "Quorate, read leases" if read_leases else "Quorate"
        self.version = output_of(binary, "--version").partition("\n")[0]
        if read_leases and "--read-leases" not in output_of(binary, "serve", "--help"):
            raise Failure(f"{binary} has no --read-leases; use a newer program, or --read-leases off")

    def timers(self, rtt_ms: float) -> list[str]:
        return [f"--rtt={max(10, math.ceil(rtt_ms))}ms"]

    def command(self, member: Member, members: list[Member], data: Path) -> list[object]:
        peers = {one.name: f"{one.host}:{one.advertised_port}" for one in members}
        return [
            self.binary, "serve", "--name", member.name, "--zone", member.zone, "--data-dir", data,
            "--client-addr", f"{member.host}:{CLIENT_PORT}", "--peer-addr", f"{member.host}:{PEER_PORT}",
            "--advertise-peer-addr", peers[member.name],
            "--initial-cluster", ",".join(f"{name}={address}" for name, address in peers.items()),
            *(["--read-leases"] if self.read_leases else []),
        ]

    def client(self, protocol: str, member: Member) -> Client:
        return Grpc(member.client) if protocol == "gRPC" else Http(member.client)


Store = EtcdStore | QuorateStore


class Cluster:
    """Running members. Both stores are controlled through etcd's JSON gateway."""

    def __init__(self, store: Store, members: list[Member], rtt_ms: float, processes: Processes) -> None:
        self.store, self.members, self.rtt_ms, self.processes = store, members, rtt_ms, processes

    def start(self, member: Member) -> None:
        command = self.store.command(member, self.members, self.processes.folder / member.name)
        # Settings of the caller's shell must not change what is measured.
        env = {name: value for name, value in os.environ.items() if not name.startswith(("QUORATE_", "ETCD_"))}
        self.processes.start(member.name, [*member.prefix, *command, *self.store.timers(self.rtt_ms)], env)

    def process(self, member: Member) -> "subprocess.Popen[bytes]":
        return dict(self.processes.children)[member.name]

    def kill(self) -> None:
        """Ends a measurement. Its data is not kept, and a clean shutdown of all members can take seconds."""
        for _, child in self.processes.children:
            child.kill()

    def require_running(self) -> None:
        for name, child in self.processes.children:
            if child.poll() is not None:
                log = (self.processes.folder / f"{name}.log").read_text(errors="replace")[-2000:]
                raise Failure(f"{self.store.title}: {name} exited with {child.returncode}:\n{log}")

    def status(self, member: Member) -> Any:
        with contextlib.closing(Gateway(member.client, STATUS_SECONDS_MAX)) as client:
            return client.call("maintenance/status", {})

    def agreed_leader(self) -> Member | None:
        """The leader, if all members name the same one in the same term."""
        statuses = [self.status(member) for member in self.members]
        if len({(status.get("leader"), status.get("raftTerm")) for status in statuses}) != 1:
            return None
        leads = (status.get("leader") == status["header"]["member_id"] for status in statuses)
        return next((member for member, is_leader in zip(self.members, leads) if is_leader), None)

    def settle(self, wanted: Member | None = None) -> Member:
        """Waits until every member acknowledges a write under one leader, and returns it. `wanted` is made the leader."""
        deadline, problem = time.monotonic() + SETTLE_SECONDS_MAX, "the members name no common leader"
        while time.monotonic() < deadline:
            self.require_running()
            try:
                leader = self.agreed_leader()
                if leader and wanted and leader != wanted:
                    problem = f"{wanted.name} does not become the leader"
                    with contextlib.closing(Gateway(leader.client)) as client:
                        client.call("maintenance/transfer-leadership", {"targetID": self.status(wanted)["header"]["member_id"]})
                elif leader:
                    for member in self.members:
                        with contextlib.closing(Gateway(member.client, max(STATUS_SECONDS_MAX, self.rtt_ms / 100))) as client:
                            client.put(b"settled")
                    return leader
            except ERRORS as error:
                problem = str(error)
            time.sleep(POLL_SECONDS)
        raise Failure(f"{self.store.title} does not serve after {SETTLE_SECONDS_MAX} s: {problem}; logs in {self.processes.folder}")


@contextlib.contextmanager
def proxied(store: Store, zones: Sequence[int], rtt_ms: float, folder: Path) -> Iterator[tuple[Cluster, Links]]:
    """A cluster that serves, with a delaying proxy in front of each member. Clients reach the members directly."""
    members = members_of(zones)
    zone_of = {member.name: member.zone for member in members}
    links = Links({(one, other): 0 if one == other else rtt_ms / 2000 for one in zone_of.values() for other in zone_of.values()})
    with contextlib.closing(links), Processes(folder) as processes:
        cluster = Cluster(store, members, rtt_ms, processes)
        caller_of = caller_by_process(lambda: {child.pid: zone_of[name] for name, child in processes.children})
        for member in members:
            links.serve((member.host, PROXY_PORT), (member.host, PEER_PORT), member.zone, caller_of)
        for member in members:
            cluster.start(member)
        cluster.settle()
        yield cluster, links
