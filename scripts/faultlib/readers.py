"""Rows that always have local reads on: R1 to R3. Every fault starts while all followers serve reads under a grant."""

import contextlib
import functools
import itertools
import re
import signal
import time
import uuid
from collections.abc import Iterator

from lib.waiting import Waiter
from links import Links

from faultlib import Bench, Row, members
from faultlib.disks import add_shims, slowed
from faultlib.lab import Lab, Violation
from faultlib.network import Cuts, proxied_lab, spaced_lab

# Longer than the 30 s for which a lagging reader can be refused a grant.
WAIT_SECONDS_MAX = 60
PROBE_READS = 10
# R2's links have a delay, so that a reader learns of a commit later than the client does.
DELAY_SECONDS, RTT_MS = 0.01, 50
# From less than a grant of 600 ms to several grants.
FAULT_SECONDS = (0.2, 1.5)
# One lag within a heartbeat interval, one above it, and one above a grant.
LAG_SECONDS, SLOW_SECONDS = (0.02, 0.25, 0.8), 2
FAULTS = ("kill", "freeze", "cut", "cut_inbound", "cut_outbound")


def local_reads(lab: Lab, name: str) -> int | None:
    found = re.search(rb"^quorate_raft_local_reads_total (\d+)", lab.asked(name, "GET", "/metrics")[1], re.MULTILINE)
    return int(found[1]) if found else None


def reads_locally(lab: Lab, name: str) -> bool:
    """The counter also rises slowly without clients, so it must rise once for each of a series of reads."""
    before = local_reads(lab, name)
    served = all(lab.asked(name, "GET", "/v1/kv/probe/local")[0] in (200, 404) for _ in range(PROBE_READS))
    return served and before is not None and (local_reads(lab, name) or 0) - before >= PROBE_READS


def require_local_reads(lab: Lab) -> None:
    waiter = Waiter(WAIT_SECONDS_MAX, logs=lab.folder)
    waiter.until("every follower serves local reads", lambda: all(reads_locally(lab, name) for name in lab.followers()))


def write_new_key(lab: Lab, names: list[str]) -> str:
    """Returns the key as soon as one of the nodes acknowledges it."""
    key = f"probe/{uuid.uuid4().hex}"
    Waiter(WAIT_SECONDS_MAX, logs=lab.folder).until("a put is acknowledged", lambda: any(lab.put(name, key, b"new") for name in names))
    return key


def require_no_stale_read(lab: Lab, names: list[str], key: str) -> None:
    """The workload's clients may all be blocked at the moment when a grant must have expired. This read is not. It may fail."""
    for name in names:
        if lab.asked(name, "GET", f"/v1/kv/{key}", headers={"Quorate-Timeout": "200ms"})[0] == 404:
            raise Violation(f"a linearizable read at {name} missed the acknowledged write of {key}")


@contextlib.contextmanager
def failed(lab: Lab, cuts: Cuts, fault: str, victims: list[str]) -> Iterator[None]:
    """One of FAULTS. Victims that are cut off still reach each other, and clients still reach them.

    A one-way cut blocks the calls in one direction. Calls in the other direction still get their responses.
    """
    for victim, other in itertools.product(victims, set(lab.names()) - set(victims)):
        if fault in ("cut", "cut_inbound"):
            cuts.cut(other, victim, calls_only=fault != "cut")
        if fault in ("cut", "cut_outbound"):
            cuts.cut(victim, other, calls_only=fault != "cut")
    if fault == "kill":
        lab.kill(*victims)
    elif fault == "freeze":
        lab.signal(signal.SIGSTOP, *victims)
    else:
        cuts.apply()
    yield
    cuts.heal()
    lab.signal(signal.SIGCONT, *victims)
    if fault == "kill":
        lab.start(*victims)


def lost_readers(bench: Bench) -> None:
    """Five nodes, so that the other three elect a leader and write while the old leader can still reach one reader."""
    lab, spaces = spaced_lab(bench, 5)
    # The lengths are coprime: ten trials have every fault with and without the leader.
    cases = zip(itertools.cycle(FAULTS), itertools.cycle((True, False)))

    def trial(bench: Bench, lab: Lab) -> None:
        fault, with_leader = next(cases)
        victims = [bench.random.choice(lab.followers()), *([lab.leader()] if with_leader else [])]
        with failed(lab, Cuts(spaces), fault, victims):
            started = time.monotonic()
            # A leader whose own calls get through stays the leader, and then the others cannot forward writes to it.
            stays_leader = with_leader and fault == "cut_inbound"
            key = write_new_key(lab, [victims[1], *lab.names()] if stays_leader else [name for name in lab.names() if name not in victims])
            outage = time.monotonic() - started
            if fault.startswith("cut"):
                require_no_stale_read(lab, victims, key)
            time.sleep(max(0, started + bench.random.uniform(*FAULT_SECONDS) - time.monotonic()))
        require_no_stale_read(lab, victims, key)
        bench.back(lab.ready())
        bench.away(lab, outage)
        require_local_reads(lab)
        bench.trial(**{fault: 1}, with_leader=int(with_leader))

    require_local_reads(lab)
    bench.rounds(lab, 2 * len(FAULTS), trial, rate=200)


@contextlib.contextmanager
def slow_link(links: Links, name: str, seconds: float) -> Iterator[None]:
    """Delays everything that is sent to the node."""
    before = links.delays
    links.delays = {pair: delay + (seconds if pair[1] == name else 0) for pair, delay in before.items()}
    yield
    links.delays = before


def slow_readers(bench: Bench) -> None:
    lab, links = proxied_lab(bench, DELAY_SECONDS, DELAY_SECONDS / 2, RTT_MS, start=False)
    shims = add_shims(bench, lab)
    lab.start()
    lab.ready()
    cases = itertools.cycle(itertools.product(LAG_SECONDS, ("disk", "link")))

    def trial(bench: Bench, lab: Lab) -> None:
        lag, part = next(cases)
        # The followers take turns, because a reader that lags repeatedly waits longer for its next grant.
        reader = lab.followers()[bench.result.trials % 2]
        writers = [name for name in lab.names() if name != reader]
        with slowed(lab, shims, reader, round(lag * 1e6)) if part == "disk" else slow_link(links, reader, lag):
            deadline, outage = time.monotonic() + SLOW_SECONDS, 0.0
            while (started := time.monotonic()) < deadline:
                key = write_new_key(lab, bench.random.sample(writers, len(writers)))
                outage = max(outage, time.monotonic() - started)
                require_no_stale_read(lab, [reader], key)
        bench.away(lab, outage)
        require_local_reads(lab)
        bench.trial(**{f"slow_{part}": 1})

    require_local_reads(lab)
    bench.rounds(lab, 2 * len(LAG_SECONDS), trial, rate=200)


def transfer_and_change(bench: Bench, lab: Lab, group: members.Group) -> None:
    require_local_reads(lab)
    target = bench.random.choice(lab.followers())
    group.command("leader", "transfer", target)
    require_no_stale_read(lab, lab.running(), write_new_key(lab, [target]))
    bench.count(transfers=1)
    require_local_reads(lab)
    members.change(bench, lab, group)
    require_local_reads(lab)


ROWS = [
    Row("R1", "local reads: a reader is killed, frozen or cut off (also one way), alone or with the leader; 5 nodes",
        lost_readers, (5, 40), (200, 3600), local_reads=True),
    Row("R2", "local reads: a reader's fsyncs or link take 20, 250 or 800 ms longer",
        slow_readers, (6, 35), (60, 1800), "slow readers", local_reads=True),
    Row("R3", "local reads: leadership transfers between membership changes, nodes killed in the middle",
        functools.partial(members.changes, trial=transfer_and_change), (3, 25), (100, 1800), "changes", local_reads=True),
]
