"""Rows in which the leader must stay: N4 and D9."""

import contextlib
import dataclasses
import itertools
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

from cluster import Failure
from links import Links

from faultlib import Bench, Row
from faultlib.disks import shimmed_lab, slowed
from faultlib.lab import POLL_SECONDS, Lab, Violation
from faultlib.network import proxied_lab

ROUND_TRIALS = 4
# A bad link lasts this many of the longest election timeouts, so that the follower's own timer expires too.
BAD_LINK_TIMEOUTS = 3
BETWEEN_RESETS_SECONDS = (0.01, 0.3)

SYNC_SECONDS = 1.5
# The disks stay slow for at least SLOW_SECONDS, and until every node has acknowledged enough writes.
SLOW_SECONDS, SLOW_SECONDS_MAX, WRITES_MIN = 8, 45, 2
# Reads have the default deadline. A write waits for several fsyncs: of the batch before it, and its own.
READ_SECONDS_MAX, WRITE_SECONDS_MAX = 5, 15
KEY = "probe/slow"


@contextlib.contextmanager
def same_leader(lab: Lab, fault: str) -> Iterator[str]:
    """Yields the leader. Afterwards it must still lead, and no node may be in a later term."""
    lab.ready()
    leader = lab.leader()
    term = lab.told(leader)["term"]
    yield leader
    lab.ready()
    terms = {name: lab.told(name)["term"] for name in lab.names()}
    if set(terms.values()) != {term} or lab.leader() != leader:
        raise Violation(f"an election during {fault}: {leader} led in term {term}; now {lab.leader()} leads, and the terms are {terms}")


def reset_link(bench: Bench, lab: Lab, links: Links, refuse: bool) -> None:
    """Resets the connections between the leader and one follower. With `refuse`, no new one succeeds in between."""
    with same_leader(lab, "resets of one follower's link") as leader:
        follower, resets = bench.random.choice(lab.followers()), 0
        until = time.monotonic() + BAD_LINK_TIMEOUTS * lab.election_seconds()
        links.refused = {frozenset((leader, follower))} if refuse else set()
        try:
            while time.monotonic() < until:
                resets += links.reset(leader, follower)
                time.sleep(bench.random.uniform(*BETWEEN_RESETS_SECONDS))
            bench.away(lab, lab.serves_again(time.monotonic(), [leader]))
        finally:
            links.refused = set()
        if not resets:
            raise Failure(f"there was no connection between {leader} and {follower} to reset")
    bench.trial(connections_reset=resets, reconnects_refused=int(refuse))


def reset_links(bench: Bench) -> None:
    lab, links = proxied_lab(bench)
    refuse = itertools.cycle((False, True))
    bench.rounds(lab, ROUND_TRIALS, lambda bench, lab: reset_link(bench, lab, links, next(refuse)))


@dataclasses.dataclass
class Probe:
    """One client that repeats a request at one node."""

    node: str
    method: str
    seconds: list[float] = dataclasses.field(default_factory=list)
    failures: list[str] = dataclasses.field(default_factory=list)

    def run(self, lab: Lab, done: threading.Event) -> None:
        deadline, value = (READ_SECONDS_MAX, None) if self.method == "GET" else (WRITE_SECONDS_MAX, b"slow")
        while not done.wait(POLL_SECONDS):
            started = time.monotonic()
            code, body = lab.asked(self.node, self.method, f"/v1/kv/{KEY}", value, deadline + 1, {"Quorate-Timeout": f"{deadline}s"})
            if code in (200, 201):
                self.seconds.append(time.monotonic() - started)
            else:
                self.failures.append(f"{self.node}: {code or 'no response'} {body[:200].decode(errors='replace')}")


def probe(lab: Lab) -> tuple[list[Probe], list[Probe]]:
    """Linearizable reads and writes at every node, all at the same time."""
    reads, writes = ([Probe(name, method) for name in lab.names()] for method in ("GET", "PUT"))
    done, started = threading.Event(), time.monotonic()
    with ThreadPoolExecutor(len(reads + writes)) as pool:
        running = [pool.submit(one.run, lab, done) for one in reads + writes]
        try:
            time.sleep(SLOW_SECONDS)
            while any(len(one.seconds) < WRITES_MIN for one in writes) and time.monotonic() - started < SLOW_SECONDS_MAX:
                time.sleep(POLL_SECONDS)
        finally:
            done.set()
    for future in running:
        future.result()
    return reads, writes


def judge(bench: Bench, reads: list[Probe], writes: list[Probe]) -> None:
    if failures := [failure for one in reads for failure in one.failures]:
        raise Violation(f"{len(failures)} linearizable reads failed while fsyncs were slow; the first at {failures[0]}")
    for one in writes:
        if len(one.seconds) < WRITES_MIN:
            raise Violation(f"{one.node} acknowledged {len(one.seconds)} writes in {SLOW_SECONDS_MAX} s of slow fsyncs: {one.failures[-1:]}")
        if min(one.seconds) < SYNC_SECONDS:
            raise Violation(f"{one.node} acknowledged a write after {min(one.seconds):.2f} s, but every fsync takes {SYNC_SECONDS} s")
    read_seconds, write_seconds = ([seconds for one in probes for seconds in one.seconds] for probes in (reads, writes))
    bench.note(f"slowest read {max(read_seconds):.1f} s, slowest write {max(write_seconds):.1f} s")
    bench.trial(reads=len(read_seconds), writes=len(write_seconds), failed_writes=sum(len(one.failures) for one in writes))


def slow_fsyncs(bench: Bench) -> None:
    lab, shims = shimmed_lab(bench)
    lab.start()
    lab.ready()
    if not lab.put(lab.leader(), KEY, b"first", WRITE_SECONDS_MAX * 1000):
        raise Violation("a put failed before any disk was slow")
    while bench.more():
        with bench.round(lab, rate=100, deadline_ms=WRITE_SECONDS_MAX * 1000):
            with same_leader(lab, f"fsyncs of {SYNC_SECONDS} s"), contextlib.ExitStack() as stack:
                for name in lab.names():
                    stack.enter_context(slowed(lab, shims, name, round(SYNC_SECONDS * 1e6)))
                reads, writes = probe(lab)
            judge(bench, reads, writes)


ROWS = [
    Row("N4", "one follower's link to the leader is reset again and again; the leader must stay", reset_links, (2, 15), (100, 900), "bad links"),
    Row("D9", "fsyncs take 1.5 s on all disks; no election, no failed read, and writes succeed", slow_fsyncs, (1, 20), (30, 900), "slow periods"),
]
