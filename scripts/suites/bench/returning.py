"""A loaded cluster that members return to or join, and the time until such a member serves."""

import base64
import contextlib
import dataclasses
import secrets
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator
from typing import Any

from cluster import Processes
from lib.client_load import Figures
from lib.clients import ERRORS, KEY, Gateway
from lib.stores import (
    SETTLE_SECONDS_MAX,
    Cluster,
    EtcdStore,
    Member,
    Store,
)
from lib.waiting import Waiter

from suites.bench.lab import STEP_SECONDS_MAX, WARMUP_SECONDS, Lab, wait_idle
from suites.bench.stores import CLIENTS, OBJECT_BYTES

PUTS_PER_SECOND, PUT_KEYS = 200, 1_000
# With fewer log entries etcd takes no snapshot, unlike in a cluster that has run for some time.
TRANSACTIONS_MIN, BATCH_MAX = 20_000, 50
CATCH_UP_SECONDS_MAX = 300
READ_SECONDS_MAX = 2.0


class LoadedCluster:
    """n1 is the leader, and n2 its follower. n3 is stopped before the objects are written."""

    def __init__(self, lab: Lab, cluster: Cluster) -> None:
        self.lab, self.cluster, self.launcher = lab, cluster, cluster.launcher
        self.leader, self.follower, self.absent = cluster.members
        self.saved = cluster.processes.folder / "saved"
        self.waiter = Waiter(SETTLE_SECONDS_MAX, retry_on=ERRORS, check=cluster.require_running, logs=cluster.processes.folder)

    def call(self, path: str, message: dict[str, Any]) -> Any:
        def attempt() -> Any:
            with contextlib.closing(Gateway(self.leader.client)) as client:
                return client.call(path, message)

        return self.waiter.until(f"{path} succeeds", attempt)

    def stop(self, member: Member) -> None:
        if member.name in self.launcher.running:
            self.launcher.stop(member.name)
        if member in self.cluster.members:
            self.cluster.members.remove(member)

    def load(self, objects: int) -> None:
        self.launcher.launch_all()
        self.cluster.settle(self.leader)
        self.stop(self.absent)
        subprocess.run(["cp", "-a", self.launcher.nodes[self.absent.name].data, self.saved], check=True)
        generator = self.lab.generator(self.cluster, objects, OBJECT_BYTES)
        generator = dataclasses.replace(generator, addresses=generator.addresses[:2])
        batch = max(1, min(BATCH_MAX, objects // TRANSACTIONS_MIN))
        generator.complete(STEP_SECONDS_MAX, "fill", CLIENTS, "--batch", batch)

    def serves(self, member: Member, marker: bytes) -> bool:
        """The serializable read shows that the member's own replica has the marker."""
        with contextlib.closing(Gateway(member.client, READ_SECONDS_MAX)) as client:
            local = client.call("kv/range", {"key": base64.b64encode(KEY.encode()).decode(), "serializable": True})
            return any(base64.b64decode(found["value"]) == marker for found in local.get("kvs", [])) and client.get() == marker

    def measure(self, member: Member, prepare: Callable[[], None], launch: Callable[[], None]) -> Figures:
        """The time from `launch` until the member serves, and the effect on puts at n1 and n2."""
        wait_idle(self.cluster.processes)
        self.cluster.settle(self.leader)
        marker = secrets.token_hex(8).encode()
        self.call("kv/put", {"key": base64.b64encode(KEY.encode()).decode(), "value": base64.b64encode(marker).decode()})
        term = int(self.call("maintenance/status", {})["raftTerm"])
        generator = self.lab.generator(self.cluster, PUT_KEYS)
        generator = dataclasses.replace(generator, addresses=generator.addresses[:2], resource="leases")
        with generator.start("put", 1, "--arrivals", PUTS_PER_SECOND) as puts:
            time.sleep(WARMUP_SECONDS)
            prepare()
            puts.lap()
            started = time.monotonic()
            launch()
            self.waiter.until(f"{member.name} serves", lambda: self.serves(member, marker), CATCH_UP_SECONDS_MAX)
            seconds = time.monotonic() - started
            found = puts.stop()
        self.cluster.members.append(member)
        elections = int(self.call("maintenance/status", {})["raftTerm"]) - term
        return {"seconds": seconds, "elections": elections, "put_p99_ms": found["p99_ms"], "put_retries": found["retries"]}

    def bring_back(self) -> Figures:
        """Starts n3 with the data that it had before the objects were written, so one load serves many measurements."""
        self.stop(self.absent)
        data = self.launcher.nodes[self.absent.name].data
        shutil.rmtree(data)
        subprocess.run(["cp", "-a", self.saved, data], check=True)
        # Only a leader remembers how much of the log n3 had. After a new term without n3, it is just a member that was away.
        self.cluster.settle(self.follower)
        return self.measure(self.absent, lambda: None, lambda: self.launcher.relaunch(self.absent.name))

    def add(self, member: Member) -> Figures:
        """Adds a fourth member in the usual way of the system."""
        node = self.cluster.declare(member)
        if not isinstance(self.cluster.store, EtcdStore):
            address = self.launcher.nodes[self.leader.name].advertised_peer
            return self.measure(member, lambda: None, lambda: self.launcher.launch(member.name, "--join", address))

        def announce() -> None:
            # etcd refuses this until its members have been connected for 5 s, so it is not timed.
            self.call("cluster/member/add", {"peerURLs": [f"http://{node.advertised_peer}"]})

        flags = ("--initial-cluster", self.launcher.initial_cluster(), "--initial-cluster-state", "existing")
        return self.measure(member, announce, lambda: self.launcher.launch(member.name, *flags))

    def remove(self, member: Member) -> None:
        """Undoes `add`, also if that has failed."""
        self.stop(member)
        node = self.launcher.nodes.pop(member.name)
        for listed in self.call("cluster/member/list", {})["members"]:
            if any(url.endswith(f"//{node.advertised_peer}") for url in listed.get("peerURLs", [])):
                self.call("cluster/member/remove", {"ID": listed["ID"]})
        shutil.rmtree(node.data, ignore_errors=True)


@contextlib.contextmanager
def declared(lab: Lab, system: Store, members: list[Member]) -> Iterator[LoadedCluster]:
    """The three members, which `load` starts."""
    with Processes(lab.folder / "cluster") as processes:
        cluster = Cluster(system, members, 0, processes)
        try:
            yield LoadedCluster(lab, cluster)
        finally:
            cluster.kill()
