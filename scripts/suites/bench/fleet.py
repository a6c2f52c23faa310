"""Agents with leases and watches at one follower. Then the leader is killed, and then that follower."""

import contextlib
import json
import resource
import select
import statistics
import subprocess
import time
from collections.abc import Iterator
from typing import Any

from cluster import Failure
from lib.client_load import Figures
from lib.clients import ERRORS
from lib.stores import SETTLE_SECONDS_MAX, Cluster, Member, QuorateStore, Store
from lib.waiting import Waiter

from suites.bench.authentication import USER, AuthenticatedCluster
from suites.bench.lab import STEP_SECONDS_MAX, DefaultQuorate, Lab, Samples, recording

EXAMPLE = "fleet-load"
MEMORY = "1GiB"
FAN_OUTS, LISTINGS, PAUSE_SECONDS = 5, 3, 0.3
# The files of a process besides the agents' connections.
OTHER_FILES = 1_000


def case(agents: int) -> str:
    return f"{agents:,} agents"


def allow_connections(count: int) -> None:
    """Raises the limit on open files, which the members and the generator inherit."""
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    if count + OTHER_FILES > limit:
        raise Failure(f"{count:,} connections need more than {limit:,} open files; raise ulimit -Hn or --agents-per-connection")
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))


class Scenario:
    """n1 is the leader, n2 holds the agents, and n3 serves the other clients. Each step adds to `figures`."""

    def __init__(self, cluster: Cluster, admin: AuthenticatedCluster, generator: "subprocess.Popen[bytes]", figures: Figures) -> None:
        self.cluster, self.admin, self.generator, self.figures = cluster, admin, generator, figures
        self.leader, self.holder, self.survivor = cluster.members
        self.waiter = Waiter(SETTLE_SECONDS_MAX, retry_on=ERRORS, logs=cluster.processes.folder)

    def step(self, name: str, prefix: str = "") -> Figures:
        """Runs a step of the generator. A figure that it could not measure is left out."""
        requests, responses = self.generator.stdin, self.generator.stdout
        assert requests and responses
        requests.write(f"{name}\n".encode())
        if not select.select([responses], [], [], STEP_SECONDS_MAX)[0] or not (line := responses.readline()):
            raise Failure(f"the fleet's step '{name}' did not complete; logs in {self.cluster.processes.folder}")
        return {prefix + field: value for field, value in json.loads(line).items() if value is not None}

    def add_median(self, name: str, field: str, times: int) -> None:
        found = []
        for _ in range(times):
            time.sleep(PAUSE_SECONDS)
            if field not in (figures := self.step(name)):
                return
            found.append(figures[field])
        self.figures[field] = statistics.median(found)

    def status(self, member: Member) -> Any:
        return self.waiter.until(f"{member.name} reports its status", lambda: self.admin.call(member, "maintenance/status", {}))

    def term(self) -> int:
        return int(self.status(self.survivor)["raftTerm"])

    def join(self) -> None:
        processes, term = self.cluster.processes, self.term()
        self.figures["idle_mib"] = processes.memory_mib([self.holder.name])[0]
        self.figures |= self.step("join")
        self.add_median("fan-out", "fan_out_ms", FAN_OUTS)
        self.add_median("list-leases", "list_leases_ms", LISTINGS)
        self.cluster.require_running()
        self.figures["memory_mib"], self.figures["peak_mib"] = processes.memory_mib([self.holder.name])
        self.figures |= self.step("writes", "join_") | {"join_elections": self.term() - term}

    def make_first_the_leader(self) -> None:
        """So that each system loses a leader first, and then a follower."""
        target = self.status(self.leader)["header"]["member_id"]

        def is_leader() -> bool:
            for member in self.cluster.members:
                status = self.status(member)
                if member != self.leader and status.get("leader") == status["header"]["member_id"]:
                    self.admin.call(member, "maintenance/transfer-leadership", {"targetID": target})
            return bool(self.status(self.leader).get("leader") == target)

        self.waiter.until(f"{self.leader.name} is the leader", is_leader)

    def kill(self, member: Member, prefix: str) -> None:
        """Ends when every agent is back and has renewed its lease. A killed leader is then started again."""
        self.make_first_the_leader()
        expected_term = self.term() + (member == self.leader)
        self.step("writes")
        self.cluster.process(member).kill()
        self.figures |= self.step("recover", prefix)
        self.cluster.launcher.stop(member.name)
        if member == self.leader:
            self.cluster.launcher.start(member.name)
        self.figures |= self.step("writes", prefix) | {f"{prefix}elections": self.term() - expected_term}

    def run(self) -> None:
        self.join()
        self.kill(self.leader, "leader_")
        self.figures["peak_mib"] = self.cluster.processes.memory_mib([self.holder.name])[1]
        self.kill(self.holder, "holder_")
        self.cluster.require_running()
        self.figures["survivors_peak_mib"] = self.cluster.processes.memory_mib()[1]
        self.figures |= self.step("audit")


def with_memory_budget(system: Store) -> Store:
    if not isinstance(system, QuorateStore):
        return system
    limited = DefaultQuorate(system.binary, read_leases=False, extra_flags=["--memory", MEMORY])
    limited.title = system.title
    return limited


@contextlib.contextmanager
def started(lab: Lab, cluster: Cluster, agents: int, figures: Figures) -> Iterator[Scenario]:
    admin = AuthenticatedCluster(cluster, "fleet/")
    leader, holder, survivor = (node.client for node in cluster.launcher.nodes.values())
    command = [
        lab.fleet, "--endpoint", f"{holder},{leader},{survivor}", "--writer-endpoint", survivor,
        "--agents", agents, "--agents-per-connection", lab.scenarios.agents_per_connection,
        "--ttl", f"{lab.scenarios.lease_ttl}s", "--user", USER, "--password", admin.password,
    ]
    with (
        (lab.folder / f"fleet-{cluster.store.title}-{agents}.log").open("wb") as log,
        subprocess.Popen(list(map(str, command)), stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, bufsize=0) as generator,
    ):
        try:
            yield Scenario(cluster, admin, generator, figures)
        finally:
            generator.kill()


def measure(lab: Lab) -> Samples:
    samples: Samples = {}
    allow_connections(max(lab.scenarios.agents) // lab.scenarios.agents_per_connection)
    for agents in lab.scenarios.agents:
        for system in lab.systems:
            with (
                recording(samples, case(agents), system.title) as figures,
                lab.cluster(with_memory_budget(system)) as cluster,
                started(lab, cluster, agents, figures) as scenario,
            ):
                scenario.run()
    return samples
