"""The programs under test, fresh clusters of them, and the results that all measurements share."""

import contextlib
import dataclasses
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TypeVar

from cluster import Failure, Processes, say
from lib.client_load import Figures, Generator
from lib.clients import ERRORS
from lib.launcher import ETCD_FLAGS
from lib.processes import proc_field
from lib.stores import (
    PEER_PORT,
    PROXY_PORT,
    Cluster,
    EtcdStore,
    Member,
    QuorateStore,
    Store,
    members_of,
)
from report import figure

from suites.bench import delay_proxy

T = TypeVar("T")
# The figures of each round, by case and then by the title of the system.
Samples = dict[str, dict[str, list[Figures]]]

QUORATE, ETCD = "Quorate", "etcd"
THREE_ZONES = (1, 1, 1)
VALUE_BYTES = 256
STEP_SECONDS_MAX = 900
WARMUP_SECONDS, WARMUP_ROUND_TRIPS = 0.2, 5
# A shorter load has too few requests for a p99.
ROUND_TRIPS_MIN = 30
# Heartbeats and timers alone use less than this share of a core.
IDLE_CORES, IDLE_SAMPLE_SECONDS, IDLE_SECONDS_MAX = 0.2, 0.25, 30


class DefaultEtcd(EtcdStore):
    def timers(self, rtt_ms: float) -> list[str]:
        return []

    def flags(self, member: Member) -> list[object]:
        # The default of 3.6. Older versions keep ten times as much log in memory, and send it instead of a snapshot.
        is_older = self.version.startswith(("etcd 3.4.", "etcd 3.5."))
        return [*ETCD_FLAGS, *(("--snapshot-count", 10_000) if is_older else ())]


class DefaultQuorate(QuorateStore):
    def timers(self, rtt_ms: float) -> list[str]:
        return []


def slow_fsync(delay_ms: float) -> list[str]:
    """A command prefix that delays each fsync. With -D, the program keeps the process id."""
    # Despite --seccomp-bpf, strace stops a new thread at every system call until its first traced one. Threads of glibc
    # begin with set_robust_list, and those of Go and Rust with sigaltstack.
    return [
        "strace", "-D", "-f", "--seccomp-bpf", "-qq", "-o", "/dev/null", "-e", "signal=none",
        "-e", "trace=fsync,fdatasync,set_robust_list,sigaltstack",
        "-e", f"inject=fsync,fdatasync:delay_exit={round(delay_ms * 1000)}",
    ]


def wait_idle(*clusters: Processes) -> None:
    """Waits for the background work of the last load to end, but not for long."""
    deadline = time.monotonic() + IDLE_SECONDS_MAX
    while time.monotonic() < deadline:
        before = sum(processes.cpu_seconds() for processes in clusters)
        time.sleep(IDLE_SAMPLE_SECONDS)
        if sum(processes.cpu_seconds() for processes in clusters) - before < IDLE_CORES * IDLE_SAMPLE_SECONDS:
            return


def record(samples: Samples, case: str, title: str, figures: Figures) -> None:
    samples.setdefault(case, {}).setdefault(title, []).append(figures)
    say(f"  {case}; {title}: {', '.join(f'{field} {figure(value)}' for field, value in figures.items())}")


@contextlib.contextmanager
def surviving(title: str) -> Iterator[None]:
    """Reports the failure of a system, and lets the run continue."""
    try:
        yield
    except (Failure, *ERRORS) as error:
        say(f"  {title} failed: {error}")


@contextlib.contextmanager
def recording(samples: Samples, case: str, title: str) -> Iterator[Figures]:
    """Records the figures that the body adds. If the system fails, those so far are kept, and `failed` is 1."""
    figures: Figures = {"failed": 1}
    with surviving(f"{case}; {title}"):
        yield figures
        figures["failed"] = 0
    record(samples, case, title, figures)


@dataclasses.dataclass(frozen=True)
class Scenarios:
    """The settings of `fleet`, `catch-up` and `small`, named like their options."""

    agents: Sequence[int]
    agents_per_connection: int
    lease_ttl: int
    catch_up_objects: Sequence[int]
    round_trips_ms: Sequence[int]
    has_thin_link: bool
    small_seconds: int


@dataclasses.dataclass(frozen=True)
class Lab:
    """The settings of one run. `systems` starts with this Quorate."""

    systems: Sequence[Store]
    client: Path
    proxy: Path
    fleet: Path
    folder: Path
    rounds: int
    seconds: float
    objects: Sequence[int]
    scenarios: Scenarios

    @property
    def quorate(self) -> Path:
        return self.systems[0].binary

    def turns(self, sides: Sequence[T]) -> Iterator[T]:
        """Each side once per round. The order alternates, because the speed of a machine drifts."""
        for number in range(self.rounds):
            yield from sides[:: -1 if number % 2 else 1]

    @contextlib.contextmanager
    def cluster(self, system: Store, rtt_ms: float = 0, fsync_ms: float = 0, number: int = 0) -> Iterator[Cluster]:
        """Three fresh members, of which n1 is the leader. Clients reach them without delay.

        Clusters that run at the same time need different numbers.
        """
        members = members_of(THREE_ZONES)
        for member in members:
            network, _, host = member.host.rpartition(".")
            member.host = f"{network}.{int(host) + number * len(members)}"
            member.advertised_port = PROXY_PORT if rtt_ms else PEER_PORT
            member.prefix = slow_fsync(fsync_ms) if fsync_ms else ()
        with Processes(self.folder / f"cluster{number or ''}") as processes, contextlib.ExitStack() as stack:
            if rtt_ms:
                log = processes.folder / "proxy.log"
                # The proxy's own wake-ups and system calls are part of the round trip.
                overhead_ms = delay_proxy.calibrate(self.proxy, 1, log)[0] - 1
                routes = {(member.host, PROXY_PORT): (member.host, PEER_PORT) for member in members}
                stack.enter_context(delay_proxy.running(self.proxy, routes, lambda *_: rtt_ms - overhead_ms, log))
            cluster = Cluster(system, members, rtt_ms, processes)
            cluster.launcher.start_seconds_max = STEP_SECONDS_MAX
            stack.callback(cluster.kill)
            cluster.launcher.launch_all()
            cluster.settle(members[0])
            for member in members:
                if fsync_ms and (tracer := proc_field(cluster.process(member).pid, "status", "TracerPid")):
                    delay_proxy.prioritize(tracer)
            yield cluster

    def generator(self, cluster: Cluster, keys: int, value_bytes: int = VALUE_BYTES) -> Generator:
        addresses = [node.client for node in cluster.launcher.nodes.values()]
        return Generator(self.client, cluster.processes, addresses, keys, value_bytes)

    def filled(self, cluster: Cluster, keys: int, value_bytes: int = VALUE_BYTES) -> Generator:
        """A generator whose keys have all been written."""
        generator = self.generator(cluster, keys, value_bytes)
        batch = max(1, min(100, (128 << 10) // value_bytes))
        generator.complete(STEP_SECONDS_MAX, "fill", 16, "--batch", batch)
        wait_idle(cluster.processes)
        return generator

    def measure(self, cluster: Cluster, generator: Generator, kind: str, clients: int, *flags: object) -> Figures:
        """One load after a warm-up. `cpu` is in µs of all members per item."""
        rtt_seconds = cluster.rtt_ms / 1000
        with generator.start(kind, clients, *flags) as load:
            time.sleep(WARMUP_SECONDS + WARMUP_ROUND_TRIPS * rtt_seconds)
            load.lap()
            time.sleep(max(self.seconds, ROUND_TRIPS_MIN * rtt_seconds))
            figures = load.lap()
            load.stop()
        if not figures["items"]:
            raise Failure(f"{cluster.store.title} completed no request of the load '{kind}'; use more --seconds")
        # The members are the endpoints, and the leader is the first.
        by_role = {"leader_p50_ms": figures.get("endpoint_0_p50_ms"), "follower_p50_ms": figures.get("endpoint_1_p50_ms")}
        kept = {field: figures[field] for field in ("rate", "p50_ms", "p99_ms", "cpu", "retries")}
        return kept | {field: ms for field, ms in by_role.items() if ms is not None}
