"""scripts/wan --elections: counts elections under full load on a network that loses packets."""

import contextlib
import dataclasses
import json
import subprocess
import time
from pathlib import Path
from typing import Any

from cluster import LOAD_GRACE_SECONDS, Failure, Processes, normalized, say
from lib.clients import ERRORS, Http
from lib.stores import (
    CLIENT_PORT,
    STATUS_SECONDS_MAX,
    Cluster,
    QuorateStore,
    members_of,
    proxied,
)

from suites.wan.lossy import LossyNetwork, Unavailable, lossy_network

CLIENTS = 256
POLL_SECONDS = 0.5
PROGRESS_SECONDS = 60


@dataclasses.dataclass(frozen=True)
class Plan:
    zones: tuple[int, ...]
    rtt_ms: float
    loss_percent: float
    seconds: float
    folder: Path


class Elections:
    """Counts elections from the members' status: every new term, and every further leader within a term."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster, self.started = cluster, time.monotonic()
        self.leaders: dict[int, set[int]] = {}
        self.poll(strict=True)

    def poll(self, strict: bool = False) -> None:
        """Terms only rise, so a member may miss a poll, but not the first or the last."""
        self.cluster.require_running()
        for member in self.cluster.members:
            try:
                with contextlib.closing(Http(member.client, 10 * STATUS_SECONDS_MAX if strict else STATUS_SECONDS_MAX)) as client:
                    status = json.loads(client.request("GET", "/v1/status"))
            except ERRORS as error:
                if strict:
                    raise Failure(f"{member.name} does not report its status: {error}") from error
                continue
            before = self.count()
            self.leaders.setdefault(status["term"], set()).update([status["id"]] if status["role"] == "leader" else [])
            if self.count() > before:
                say(f"    election after {time.monotonic() - self.started:.1f} s: {member.name} is {status['role']} in term {status['term']}")

    def count(self) -> int:
        terms = max(self.leaders, default=0) - min(self.leaders, default=0)
        return terms + sum(max(0, len(leaders) - 1) for leaders in self.leaders.values())


def under_load(cluster: Cluster, seconds: float, elections: Elections) -> dict[str, Any]:
    """Puts at all members, as fast as they are acknowledged. Returns the load generator's report."""
    endpoints = ",".join(f"http://{member.host}:{CLIENT_PORT}" for member in cluster.members)
    command = [str(cluster.store.binary), "bench", "put", "--clients", str(CLIENTS), "--duration", f"{round(seconds * 1000)}ms"]
    command += ["--output", "json", "--endpoint", endpoints]
    output, log = cluster.processes.folder / "load.json", cluster.processes.folder / "load.log"
    with open(output, "wb") as stdout, open(log, "wb") as stderr:
        load = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=stdout, stderr=stderr)
    started = reported = time.monotonic()
    try:
        while load.poll() is None:
            if (now := time.monotonic()) - started > seconds + LOAD_GRACE_SECONDS:
                raise Failure(f"quorate bench did not finish; see {log}")
            if now - reported >= PROGRESS_SECONDS:
                reported = now
                say(f"    {now - started:.0f} of {seconds:g} s: {elections.count()} elections")
            elections.poll()
            time.sleep(POLL_SECONDS)
    finally:
        load.kill()
        load.wait()
    elections.poll(strict=True)
    if load.returncode != 0:
        raise Failure(f"quorate bench exited with {load.returncode} after {elections.count()} elections: {log.read_text()[-1000:]}")
    return normalized(json.loads(output.read_text()), command, log.read_text())


def start(store: QuorateStore, plan: Plan, stack: contextlib.ExitStack) -> tuple[Cluster, LossyNetwork | None]:
    """A cluster that elected its leader before the loss began. The network is None if proxies simulate the loss."""
    members, folder = members_of(plan.zones), plan.folder / ("read-leases" if store.read_leases else "default")
    try:
        network = stack.enter_context(lossy_network(members, plan.rtt_ms))
    except Unavailable as reason:
        if not plan.rtt_ms:
            raise Failure(f"no real packet loss here ({reason}), and the proxies stall only with an --rtt above 0") from reason
        say(f"no real packet loss here ({reason}); the proxies stall connections instead")
        cluster, links = stack.enter_context(proxied(store, plan.zones, plan.rtt_ms, folder))
        links.loss = plan.loss_percent / 100
        return cluster, None
    cluster = Cluster(store, members, plan.rtt_ms, stack.enter_context(Processes(folder)))
    cluster.launcher.launch_all()
    cluster.settle()
    network.lose(plan.loss_percent)
    return cluster, network


def run(store: QuorateStore, plan: Plan) -> int:
    """Prints what happened, and returns the number of elections."""
    setup = f"{store.title}: {'+'.join(map(str, plan.zones))}, {plan.rtt_ms:g} ms, {plan.loss_percent:g} % loss, {plan.seconds:g} s"
    say(setup)
    with contextlib.ExitStack() as stack:
        cluster, network = start(store, plan, stack)
        elections = Elections(cluster)
        load = under_load(cluster, plan.seconds, elections)
        loss = "simulated; the proxies stalled connections, and no packet was dropped"
        if network:
            sent, dropped = network.counts()
            loss = f"real; nftables dropped {dropped:,} of {sent:,} packets between zones ({100 * dropped / max(1, sent):.1f} %)"
            if plan.loss_percent and not dropped:
                raise Failure(f"none of {sent:,} packets was dropped, so the run shows nothing")
    print(f"{setup}: **{elections.count()} elections**")
    print(f"- {store.version}, `{' '.join(store.timers(plan.rtt_ms))}`")
    print(f"- Loss: {loss}")
    print(f"- Load: {CLIENTS} clients, {load['rate']:,.0f} puts/s, p50 {load['p50_ms']:,.0f} ms, p99 {load['p99_ms']:,.0f} ms, "
          f"{load['errors']:,} failed", flush=True)
    if not load["ops"]:
        raise Failure(f"no put succeeded, so the run shows nothing; logs in {cluster.processes.folder}")
    return elections.count()
