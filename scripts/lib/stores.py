"""A cluster of etcd or Quorate whose zones are a round trip apart."""

import contextlib
import dataclasses
import math
import os
import subprocess
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import spaces
from cluster import Failure, Processes, say
from links import Links, caller_by_process

from lib.clients import ERRORS, Address, Client, Gateway, Grpc, Http, RequestFailed
from lib.launcher import (
    ALLOW_ANONYMOUS,
    EtcdLauncher,
    Node,
    QuorateLauncher,
    clean_environment,
    require_running,
)
from lib.processes import output_of
from lib.waiting import Waiter

# Below the range of ephemeral ports, so that no connection takes the port of a member while it is down.
CLIENT_PORT, PEER_PORT, PROXY_PORT = 26480, 26481, 26482
SETTLE_SECONDS_MAX = 60
STATUS_SECONDS_MAX = 2.0


@dataclasses.dataclass
class Member:
    name: str
    zone: str
    host: str
    # The port that the other members connect to.
    advertised_port: int = PROXY_PORT
    # The command prefix that runs the member in a network namespace.
    prefix: Sequence[str] = ()

    @property
    def client(self) -> Address:
        return self.host, CLIENT_PORT


def members_of(zones: Sequence[int]) -> list[Member]:
    """Members n1, n2, … in zones dc1, dc2, …, on loopback addresses that no other run uses."""
    names = [f"dc{number}" for number, count in enumerate(zones, 1) for _ in range(count)]
    network = f"127.{192 + (os.getpid() >> 8) % 63}.{os.getpid() % 256}"
    return [Member(f"n{number}", zone, f"{network}.{number}") for number, zone in enumerate(names, 1)]


@contextlib.contextmanager
def in_namespaces(members: Sequence[Member], prefix: str) -> Iterator[spaces.Spaces]:
    """Moves each member into a network namespace, where the others reach it without a proxy. `prefix` is as for `Spaces`."""
    with contextlib.ExitStack() as stack:
        spaces.take_away(prefix, say)
        subnet, lock = spaces.free_network([f"10.231.{number}" for number in range(2, 252)])
        stack.callback(spaces.let_go, lock)
        namespaces = spaces.Spaces([member.name for member in members], subnet, prefix)
        stack.callback(namespaces.close)
        for member in members:
            member.host, member.prefix = namespaces.addresses[member.name], namespaces.inside(member.name)
            member.advertised_port = PEER_PORT
        yield namespaces


def program_output(binary: Path, *words: str) -> str:
    try:
        return output_of([binary, *words], 60)
    except OSError as error:
        raise Failure(f"{binary} cannot be run: {error.strerror}") from error


class EtcdStore:
    title = "etcd"
    launcher_class = EtcdLauncher

    def __init__(self, binary: Path) -> None:
        self.binary = binary
        self.version = program_output(binary, "--version").partition("\n")[0].replace("etcd Version:", "etcd")

    def timers(self, rtt_ms: float) -> list[str]:
        """The defaults, until etcd's tuning guide asks for more. Pre-vote is the default since 3.5."""
        heartbeat = max(100, math.ceil(rtt_ms))
        return [f"--heartbeat-interval={heartbeat}", f"--election-timeout={10 * heartbeat}", "--pre-vote=true"]

    def flags(self, member: Member) -> list[object]:
        return ["--logger", "zap", "--log-level", "warn"]

    def client(self, protocol: str, member: Member) -> Client:
        return Grpc(member.client) if protocol == "gRPC" else Gateway(member.client)


class QuorateStore:
    launcher_class = QuorateLauncher

    def __init__(self, binary: Path, read_leases: bool, extra_flags: Sequence[str] = (), local_reads: bool = False) -> None:
        self.binary, self.read_leases, self.extra_flags = binary, read_leases, extra_flags
        self.local_reads = local_reads
        self.title = "Quorate, local reads" if local_reads else "Quorate, read leases" if read_leases else "Quorate"
        self.version = program_output(binary, "--version").partition("\n")[0]
        if read_leases and "--read-leases" not in program_output(binary, "serve", "--help"):
            raise Failure(f"{binary} has no --read-leases; use a newer program, or --read-leases off")
        if local_reads and "--local-reads" not in program_output(binary, "serve", "--help"):
            raise Failure(f"{binary} has no --local-reads; use a newer program")

    def timers(self, rtt_ms: float) -> list[str]:
        return [f"--rtt={max(10, math.ceil(rtt_ms))}ms"]

    def flags(self, member: Member) -> list[object]:
        reads = (["--read-leases"] if self.read_leases else []) + (["--local-reads"] if self.local_reads else [])
        return ["--zone", member.zone, *reads, *self.extra_flags]

    def client(self, protocol: str, member: Member) -> Client:
        return Grpc(member.client) if protocol == "gRPC" else Http(member.client)


Store = EtcdStore | QuorateStore


class Cluster:
    """Running members. Both stores are controlled through etcd's JSON gateway."""

    def __init__(self, store: Store, members: list[Member], rtt_ms: float, processes: Processes) -> None:
        self.store, self.members, self.rtt_ms, self.processes = store, members, rtt_ms, processes
        self.launcher = store.launcher_class(store.binary, processes, store.timers(rtt_ms), clean_environment())
        for member in members:
            self.declare(member)

    def declare(self, member: Member) -> Node:
        """Makes a member known to the launcher, without starting it."""
        node = self.launcher.add(member.name, f"{member.host}:{CLIENT_PORT}", f"{member.host}:{PEER_PORT}")
        node.advertised_peer = f"{member.host}:{member.advertised_port}"
        node.flags, node.wrapper = self.store.flags(member), member.prefix
        if member.prefix:
            node.environment |= ALLOW_ANONYMOUS
        return node

    def process(self, member: Member) -> "subprocess.Popen[bytes]":
        return self.launcher.process(member.name)

    def kill(self) -> None:
        """Ends a measurement. Its data is not kept, and a clean shutdown of all members can take seconds."""
        for _, child in self.processes.children:
            child.kill()

    def require_running(self) -> None:
        require_running(self.processes)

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

        def serving_leader() -> Member:
            if not (leader := self.agreed_leader()):
                raise RequestFailed("the members name no common leader")
            if wanted and leader != wanted:
                target = self.status(wanted)["header"]["member_id"]
                with contextlib.closing(Gateway(leader.client)) as client:
                    client.call("maintenance/transfer-leadership", {"targetID": target})
                raise RequestFailed(f"{wanted.name} is not the leader yet")
            for member in self.members:
                with contextlib.closing(Gateway(member.client, max(STATUS_SECONDS_MAX, self.rtt_ms / 100))) as client:
                    client.put(b"settled")
            return leader

        waiter = Waiter(SETTLE_SECONDS_MAX, retry_on=ERRORS, check=self.require_running, logs=self.processes.folder)
        return waiter.until(f"{self.store.title} serves", serving_leader)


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
        cluster.launcher.launch_all()
        cluster.settle()
        yield cluster, links
