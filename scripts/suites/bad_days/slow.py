"""Cases with slow or hanging disks, narrow links and a distant voter."""

import functools
import os
import signal
import time

from lib.waiting import Waiter

from suites.bad_days.case import Case, System, Violation
from suites.bad_days.client import Client, RequestError
from suites.bad_days.disk_faults import SlowDisk
from suites.bad_days.lab import Lab
from suites.bad_days.load import Writers

FSYNC_SECONDS = 0.6
ELECTION_SECONDS_MAX = 45
# An election may split a few times, but the terms must not keep rising.
TERMS_MAX = 10
ONE_WAY_SECONDS = 0.05
# A voter that lags by up to 64 entries has always counted as caught up, and writes can share an entry.
IN_FLIGHT_MIN = 130


def slow_fsyncs_everywhere(lab: Lab) -> None:
    disks = {name: SlowDisk(lab, name) for name in lab.nodes}
    lab.bootstrap()
    for disk in disks.values():
        disk.delay_fsyncs(FSYNC_SECONDS)
    lab.expect_writes("after the disks became slow", seconds=ELECTION_SECONDS_MAX)
    leader = lab.leader()
    term = lab.term(leader)
    # A shutdown has many fsyncs, and can take longer than `stop` waits.
    lab.running.remove(leader)
    lab.process(leader).terminate()
    lab.expect(f"{leader} has stopped", lambda: lab.process(leader).poll() is not None, 60)
    lab.relaunch(leader)
    disks[leader].delay_fsyncs(FSYNC_SECONDS)
    expect_election(lab, leader, term)


def slow_follower(lab: Lab) -> None:
    disks = {name: SlowDisk(lab, name) for name in lab.nodes}
    lab.bootstrap()
    leader = lab.leader()
    term = lab.term(leader)
    disks[lab.others(leader)[0]].delay_fsyncs(FSYNC_SECONDS)
    # The slow follower then lacks entries and can't win, so the other one needs its slow vote.
    writers = Writers([lab.client(leader)], lambda client: client.put("load", b"1"), 0.01)
    time.sleep(3)
    lab.stop(leader, signal.SIGKILL)
    writers.stop()
    expect_election(lab, leader, term)


def expect_election(lab: Lab, former: str, former_term: int) -> None:
    others = lab.others(former)
    try:
        lab.expect_writes("after the leader stopped", others, ELECTION_SECONDS_MAX)
        # The new leader must also last.
        time.sleep(5)
        lab.expect_writes("later", others)
    finally:
        terms = max(map(lab.term, others)) - former_term
        lab.notes.append(f"{terms} new terms")
    if terms > TERMS_MAX:
        raise Violation(f"the election took more than {TERMS_MAX} terms")


def hanging_state_disk(lab: Lab) -> None:
    disks = {name: SlowDisk(lab, name, "state") for name in lab.nodes}
    for name, node in lab.nodes.items():
        log_disk = lab.mount(f"{name}-log", 8192)
        if lab.is_quorate:
            node.data.mkdir()
            (node.data / "log").symlink_to(log_disk)
        # Quorate ignores this flag.
        node.flags += ["--wal-dir", log_disk / "wal"]
        # The smallest buffer, which the load fills within seconds. etcd ignores the variable.
        node.environment["QUORATE_WRITE_BUFFER_BYTES"] = "16MiB"
    lab.bootstrap()
    leader = lab.leader()
    others = lab.others(leader)
    writers = Writers([lab.client(name, 3) for name in others], lambda client: client.put("large", os.urandom(100_000)), 0.1)
    time.sleep(1)
    disks[leader].hang_state()
    time.sleep(15)
    lab.expect_writes("after 15 s of the hang", others)
    before = len(writers.latencies)
    lab.expect("large writes go on", lambda: len(writers.latencies) > before + 20)
    if lab.is_quorate:
        lab.expect("another member leads", lambda: any(map(lab.is_leader, others)))
        lab.expect("the alarm disk_stalled is active", lambda: "disk_stalled" in lab.alarms(others[0]))
    lab.notes.append(f"{len(writers.errors)} writes failed meanwhile")


def narrow_links(lab: Lab) -> None:
    lab.bootstrap()
    leader, large = lab.leader(), os.urandom(1_000_000)
    for name in lab.nodes:
        lab.network.spaces.tc(name, "add", "tbf", "rate", "50mbit", "burst", "64kb", "latency", "50ms")

    def put(key: str, value: bytes, client: Client) -> object:
        return client.request("PUT", f"/v1/kv/{key}", value) if lab.system is System.SERVE else client.put(key, value)

    for role, name in (("leader", leader), ("follower", lab.others(leader)[0])):
        heavy = Writers([lab.client(name) for _ in range(2)], functools.partial(put, "large", large))
        light = Writers([lab.client(name) for _ in range(4)], functools.partial(put, "small", b"1"), 0.05)
        time.sleep(12)
        light.stop()
        heavy.stop()
        if light.errors:
            count = len(light.errors)
            raise Violation(f"{count} of {count + len(light.latencies)} one-byte writes at the {role} failed: {light.errors[0]}")
        if not heavy.latencies:
            raise Violation(f"no large write at the {role} succeeded: {heavy.errors[0]}")
        lab.notes.append(f"{role}: {len(light.latencies)} small writes of at most {max(light.latencies):.1f} s, "
                         f"{len(heavy.latencies)} large ones, {len(heavy.errors)} failed")


def transfer(lab: Lab, leader: str, target: str) -> object:
    member_id = lab.client(target).status()["header"]["member_id"]
    return lab.client(leader).post("/v3/maintenance/transfer-leadership", {"targetID": member_id})


def load_with_distant_voter(lab: Lab) -> tuple[str, str]:
    """Starts a cluster and its load. Returns the leader, and the voter that is a round trip of 100 ms away."""
    distant = "n3"
    lab.network.delay_links(distant, ONE_WAY_SECONDS)
    lab.bootstrap()
    if lab.leader() == distant:
        lab.expect("a near member leads", lambda: not lab.is_leader(distant) or transfer(lab, distant, "n1"))
    leader = lab.leader(lab.others(distant))
    # More clients would share log entries, so that fewer entries were in flight.
    writers = Writers([lab.client(leader) for _ in range(4)], lambda client: client.put("load", b"1"))

    def writes_in_flight() -> int | None:
        before = len(writers.latencies)
        time.sleep(2)
        count = round((len(writers.latencies) - before) / 2 * (2 * ONE_WAY_SECONDS))
        print(f"{count} writes per round trip", flush=True)
        return count if count >= IN_FLIGHT_MIN or not lab.is_quorate else None

    event = f"the load has {IN_FLIGHT_MIN} writes per round trip, which needs a release build and a free core"
    lab.notes.append(f"about {Waiter(30).until(event, writes_in_flight)} writes per round trip")
    return leader, distant


def distant_transfer(lab: Lab) -> None:
    leader, distant = load_with_distant_voter(lab)
    try:
        if lab.system is System.SERVE:
            lab.require_cli("leader", "transfer", distant)
        else:
            transfer(lab, leader, distant)
    except RequestError as error:
        raise Violation(f"the transfer failed: {error}") from error
    lab.expect(f"{distant} leads", lambda: lab.is_leader(distant), 5)


def distant_priority(lab: Lab) -> None:
    _, distant = load_with_distant_voter(lab)
    lab.require_cli("member", "set", distant, "--priority", 10)
    started = time.monotonic()
    lab.expect(f"{distant} leads", lambda: lab.is_leader(distant), 25)
    lab.notes.append(f"leads after {time.monotonic() - started:.1f} s")


SHORTER_TIMERS = "The same with the shorter timers of `quorate serve`."
CASES = [
    Case("fsync-all", "slow", "All fsyncs take 0.6 s, and the leader is restarted. The others elect a leader.", slow_fsyncs_everywhere),
    Case("fsync-all-serve", "slow", SHORTER_TIMERS, slow_fsyncs_everywhere, has_control=False),
    Case("fsync-one", "slow", "One follower's fsyncs take 0.6 s, and the leader crashes. An election needs few terms.", slow_follower),
    Case("fsync-one-serve", "slow", SHORTER_TIMERS, slow_follower, has_control=False),
    Case("state-hangs", "slow", "The leader's state disk hangs, but not its log disk. Writes go on. Quorate fails over, and raises disk_stalled.",
         hanging_state_disk),
    Case("narrow-links", "slow", "Two clients write 1 MB values over links of 50 Mbit/s. No one-byte write at that member fails.", narrow_links),
    Case("narrow-links-http", "slow", "The same through Quorate's HTTP API.", narrow_links, has_control=False),
    Case("distant-transfer", "slow", "Under load, a voter 100 ms away accepts a leadership transfer.", distant_transfer, runs_alone=True),
    Case("distant-transfer-cli", "slow", "The same with `quorate leader transfer`.", distant_transfer, has_control=False, runs_alone=True),
    Case("distant-priority", "slow", "Under load, a voter 100 ms away leads once it has the highest priority.", distant_priority,
         has_control=False, runs_alone=True),
]
