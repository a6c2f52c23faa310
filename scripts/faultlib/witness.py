"""Rows with two sites and a bucket as the witness: W1 to W7. Every fault starts while either site can fail."""

import functools
import json
import subprocess
import time
from collections.abc import Callable, Sequence
from typing import Any

from lib.waiting import Waiter

from faultlib import Bench, Row, Skip, buckets
from faultlib.buckets import BUCKET
from faultlib.lab import POLL_SECONDS, Violation
from faultlib.members import Group
from faultlib.network import Cuts, need_spaces, spaced_lab
from faultlib.readers import failed, require_no_stale_read, write_new_key

ZONES = ("east", "west")
WAIT_SECONDS_MAX = 60
# The documented limit, which holds up to this --rtt. --busy does not extend it.
FAILOVER_SECONDS_MAX, FAILOVER_RTT_MS = 10, 50
# Less than the 3 s after which a leader engages the witness without notice.
PAUSE_SECONDS_MAX = 2.5
# Longer than the 5 s after which a site without a leader asks for the witness's vote.
CONTEST_SECONDS = 6
SLOW_BUCKET_SECONDS = 0.3
RATE = 100


class Sites:
    """A running cluster with `size` voters in each zone, whose nodes can reach the store on `port`."""

    def __init__(self, bench: Bench, size: int, port: int) -> None:
        self.bench, self.size = bench, size
        self.lab, spaces = spaced_lab(bench, 3 * size, start=False)
        lab = self.lab
        self.cuts, self.links = Cuts(spaces), buckets.connect(bench, lab, spaces.host, port)
        self.wait_until = Waiter(WAIT_SECONDS_MAX, logs=lab.folder).until
        self.time_scale = max(1, (bench.variant.rtt_ms or 0) / FAILOVER_RTT_MS)
        self.spares = [lab.nodes.pop(name) for name in lab.names()[2 * size:]]
        lab.first = lab.names()
        for index, node in enumerate(lab.nodes.values()):
            node.flags = ["--zone", ZONES[index // size]]
        lab.start()
        lab.ready()
        formats = functools.partial(map, lambda name: lab.told(name)["format"], lab.first)
        self.wait_until("the cluster has the newest format level", lambda: all(one["level"] == one["newest"] for one in formats()))

    def add_witness(self, scheme: str) -> str | None:
        """Returns the error, if the command fails."""
        command = [self.lab.binary, "member", "add", "--witness", f"{scheme}://{BUCKET}/witness", "--endpoint", self.lab.urls()[0], "--timeout", "30s"]
        done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=WAIT_SECONDS_MAX)
        if "unexpected argument '--witness'" in done.stderr:
            raise Skip("the program has no --witness")
        return f"exit code {done.returncode}: {done.stderr.strip()}" if done.returncode else None

    def split(self, leader_first: bool) -> tuple[list[str], list[str]]:
        """The members of each site."""
        nodes = self.lab.nodes
        zone = nodes[self.lab.leader()].flags
        first = [name for name, node in nodes.items() if (node.flags == zone) == leader_first]
        return first, [name for name in nodes if name not in first]

    def get(self, name: str, path: str) -> Any:
        code, body = self.lab.asked(name, "GET", path, timeout=5)
        return json.loads(body) if code == 200 else {}

    def reports(self, name: str, replicas: Sequence[str] = (), unreachable: Sequence[str] = (), spare_zones: int = 2) -> bool:
        """Whether the node reports this status of the witness. The defaults describe a redundant cluster."""
        cluster = self.get(name, "/v1/cluster")
        if not (witness := cluster.get("witness")):
            return False
        names = {member["id"]: member["name"] for member in cluster["members"]}
        return (witness["engaged"] == bool(replicas)
                and {names.get(member) for member in witness["replicas"]} == set(replicas)
                and {names.get(member) for member in witness["unreachable_from"]} == set(unreachable)
                and sum(zone["may_fail_now"] for zone in cluster["zones"] if zone["reachable_voters"]) == spare_zones)

    def wait_redundant(self) -> None:
        self.lab.ready()
        self.wait_until("the witness is on standby, and either site can fail", lambda: all(map(self.reports, self.lab.names())))

    def require_serving(self, names: list[str], event: str, probe: Callable[[], bool]) -> float:
        """Each of the nodes must keep acknowledging writes until the event. Returns the longest pause."""
        pauses: list[float] = []

        def write_and_probe() -> bool:
            pauses.extend(self.lab.serves_again(time.monotonic(), [name]) for name in names)
            return probe()

        self.wait_until(event, write_and_probe)
        if max(pauses) > PAUSE_SECONDS_MAX * self.time_scale:
            raise Violation(f"writes paused for {max(pauses):.1f} s while waiting until {event}")
        return max(pauses)

    def require_rejecting(self, names: list[str]) -> None:
        deadline = time.monotonic() + CONTEST_SECONDS * self.time_scale
        while time.monotonic() < deadline:
            for name in names:
                if self.lab.put(name, "probe/excluded", b"new"):
                    raise Violation(f"{name} acknowledged a write without the other site and without the witness")
            time.sleep(POLL_SECONDS)

    def require_failover(self, names: list[str]) -> str:
        """All of these nodes must serve in time. Returns a key that they wrote without the other site."""
        started = time.monotonic()
        keys = [write_new_key(self.lab, [name]) for name in names]
        seconds = time.monotonic() - started
        self.bench.result.away_seconds.append(round(seconds, 3))
        if seconds > FAILOVER_SECONDS_MAX * self.time_scale:
            raise Violation(f"the site of {', '.join(names)} took {seconds:.1f} s to serve again")
        self.wait_until(f"the witness is engaged for {names}", lambda: self.reports(names[0], replicas=names, spare_zones=0))
        return keys[-1]


def lose_site(sites: Sites, fault: str, of_leader: bool) -> None:
    lost, left = sites.split(of_leader)
    with failed(sites.lab, sites.cuts, fault, lost):
        key = sites.require_failover(left)
        if fault == "cut":
            require_no_stale_read(sites.lab, lost, key)
            sites.require_rejecting(lost)
        sites.require_serving(left, "the fault ends", lambda: True)
    require_no_stale_read(sites.lab, lost, key)


def bucket_down(sites: Sites) -> None:
    """Costs only an alarm. If the link is cut too, no site serves until the bucket returns to one."""
    lab, links, names = sites.lab, sites.links, sites.lab.names()
    links.refused = {frozenset((name, BUCKET)) for name in names}
    for name in names:
        links.reset(name, BUCKET)
    sites.require_serving(names, "no site can fail", lambda: sites.reports(names[0], unreachable=names, spare_zones=0))
    sites.require_serving(names, "the alarm is active", lambda: any(alarm["name"] == "witness_unreachable" for alarm in lab.told(names[0])["alarms"]))
    lost, left = sites.split(sites.bench.random.random() < 0.5)
    with failed(lab, sites.cuts, "cut", lost):
        sites.require_rejecting(names)
        links.refused = {frozenset((name, BUCKET)) for name in lost}
        key = sites.require_failover(left)
        links.refused = set()
        sites.require_rejecting(lost)
        require_no_stale_read(lab, lost, key)


def bucket_slow(sites: Sites) -> None:
    sites.links.delays.update({(BUCKET, name): SLOW_BUCKET_SECONDS for name in sites.lab.names()})
    lose_site(sites, "kill", of_leader=True)
    sites.links.delays.clear()


def bucket_unreachable(sites: Sites, of_leader: bool) -> None:
    """One site's requests hang, and then the link is cut. The bucket receives those requests after the failover."""
    lost, left = sites.split(of_leader)
    for name in lost:
        sites.links.cut(name, BUCKET)
    sites.require_serving(lost + left, "only one site can fail", lambda: sites.reports(left[0], unreachable=lost, spare_zones=1))
    lose_site(sites, "cut", sites.lab.leader() in lost)
    sites.links.heal()


def replace_site(sites: Sites, of_leader: bool) -> None:
    """New members with other names and addresses replace a lost site. Then they must survive the loss of the other."""
    lab, group = sites.lab, Group(sites.bench, sites.lab)
    lost, left = sites.split(of_leader)
    lab.kill(*lost)
    key = sites.require_failover(left)
    for name in lost:
        old, new = lab.nodes[name], sites.spares.pop(0)
        sites.spares.append(old)
        lab.nodes[new.name], new.flags = new, old.flags
        group.join(new.name, replaces=name)
        del lab.nodes[name]
        lab.first = lab.names()
        sites.require_serving(left, f"{name} is replaced", lambda: set(group.members()) == set(lab.nodes))
    group.settled(lab.names())
    sites.wait_redundant()
    lose_site(sites, "kill", lab.leader() in left)
    require_no_stale_read(lab, lab.names(), key)


def rolling_restart(sites: Sites, of_leader: bool) -> None:
    """Waits only for /readyz between two members, as Kubernetes does."""
    first, second = sites.split(of_leader)
    for name in first + second:
        restart(sites, name)


def restart(sites: Sites, name: str) -> None:
    lab, node = sites.lab, sites.lab.nodes[name]
    others = [other for other in lab.names() if other != name]
    node.child.terminate()
    stopping = sites.require_serving(others, f"{name} exits", lambda: not node.running())
    lab.stop(name)
    stopped = sites.require_serving(others, f"{name} is started", lambda: True)
    lab.start(name)
    starting = sites.require_serving(others, f"{name} is ready", lambda: lab.is_ready(name))
    sites.bench.result.away_seconds.append(round(max(stopping, stopped, starting), 3))


Case = Callable[[Sites], None]


def at_each_site(case: Callable[..., None], **arguments: str) -> list[Case]:
    return [functools.partial(case, of_leader=of_leader, **arguments) for of_leader in (True, False)]


def run_cases(cases: Sequence[Case], sizes: Sequence[int], bench: Bench, scheme: str = "gs") -> None:
    """Each size of a site gets an equal share of the trials, and each trial has its own history."""
    need_spaces()
    for size in sizes:
        if not bench.more():
            return
        sites = Sites(bench, size, buckets.start_seaweedfs(bench) if scheme == "s3" else buckets.start_stub(bench))
        if error := sites.add_witness(scheme):
            raise Violation(f"the witness was not added: {error}")
        sites.wait_redundant()
        for number in bench.some(-(-bench.goal // len(sizes))):
            with bench.round(sites.lab, rate=RATE):
                time.sleep(bench.random.uniform(0.5, 1.5))
                cases[number % len(cases)](sites)
                healed = time.monotonic()
                sites.wait_redundant()
                bench.back(time.monotonic() - healed)
            bench.trial(**{f"{size}+{size}": 1})
        bench.stack.close()


def unconditional_store(bench: Bench) -> None:
    """The stub also serves the GET and PUT requests of an S3 client, and ignores their If-None-Match."""
    need_spaces()
    sites = Sites(bench, 1, buckets.start_stub(bench, "--ignore-preconditions"))
    for number in bench.some(bench.goal):
        scheme = ("s3", "gs")[number % 2]
        error = sites.add_witness(scheme)
        if "conditional writes" not in (error or "") or sites.get("n1", "/v1/cluster")["quorum"]["voters"] != 2:
            raise Violation(f"a {scheme} store was not refused for its lack of conditional writes: {error}")
        bench.trial(**{scheme: 1})


# After a cut, the leader's site is the one that serves.
LOSSES: list[Callable[[Sites], None]] = [functools.partial(lose_site, fault="cut", of_leader=False), *at_each_site(lose_site, fault="kill"), *at_each_site(lose_site, fault="freeze")]
BUCKET_FAULTS = [bucket_down, bucket_slow, *at_each_site(bucket_unreachable)]

ROWS = [
    Row("W1", "witness, 1+1: either site is killed or frozen, or the link is cut",
        functools.partial(run_cases, LOSSES, [1]), (5, 70), (100, 1800)),
    Row("W2", "W1 with 2+2", functools.partial(run_cases, LOSSES, [2]), (5, 70), (100, 1800)),
    Row("W3", "witness: the bucket is down, takes 300 ms, or is unreachable from one site; then a site or the link fails",
        functools.partial(run_cases, BUCKET_FAULTS, [1, 2]), (4, 120), (48, 1800)),
    Row("W4", "witness: the members of a lost site are replaced, and then the other site is killed",
        functools.partial(run_cases, at_each_site(replace_site), [1, 2]), (2, 50), (40, 1200), "sites replaced"),
    Row("W5", "witness: every member is restarted in turn with SIGTERM",
        functools.partial(run_cases, at_each_site(rolling_restart), [1, 2]), (4, 50), (60, 1200), "rolling restarts"),
    Row("W6", "W1 and W2 with a real S3 server (SeaweedFS)",
        functools.partial(run_cases, LOSSES, [1, 2], scheme="s3"), (4, 90), (50, 1200)),
    Row("W7", "witness: a store that ignores conditional writes must be refused", unconditional_store, (2, 30), (2, 60), "refusals"),
]
