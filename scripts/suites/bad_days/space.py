"""Cases with small disks: updates, an outage of the archive, and another program's files."""

import functools
import re
import signal
import time

from suites.bad_days.case import Case, Violation
from suites.bad_days.disk_faults import ForeignFiles, SlowDisk
from suites.bad_days.lab import MIB, Lab
from suites.bad_days.load import DataSet, Writers, version_bytes
from suites.bad_days.network import BUCKET_PORT, BUCKET_URL

# etcd preallocates 128 MB of log, so its cases need more than the smallest disk.
DISK_MIB, SMALL_DISK_MIB = 512, 256
# Members measure their disks twice a second, and then report to the leader.
NOTICE_SECONDS = 2
STAY_UP_SECONDS = 10
LOG_PATTERNS = {"inodes": r"inode", "bytes": r"disk space|[Nn]o space|disk is (nearly )?full"}


def filled(lab: Lab, disk_mib: int, share: float, value_bytes: int) -> DataSet:
    """Starts a cluster whose live data takes this share of each disk."""
    lab.resize_disks(disk_mib)
    lab.bootstrap()
    data = DataSet(lab, share * disk_mib * MIB, value_bytes)
    data.use(lab.leader())
    data.fill()
    return data


def keep_writing(lab: Lab, name: str) -> Writers:
    """Small writes, so that a disk fills while entries arrive, before its member has measured it again."""
    return Writers([lab.client(name)], lambda client: client.put("load", bytes(4096)), 0.02)


def updates(lab: Lab) -> None:
    data = filled(lab, DISK_MIB, 0.16, 500)
    data.update(1.5)
    data.note_retries()


def archive_outage(lab: Lab) -> None:
    lab.network.start_bucket()
    lab.archive_to(f"{BUCKET_URL}/archive")
    data = filled(lab, SMALL_DISK_MIB, 1 / 7, 4000)
    put_offsite = functools.partial(lab.client("n1").request, "PUT", "/v1/kv/archived?durability=offsite", b"1")
    lab.expect("a write is archived", put_offsite, 60)
    for name in lab.nodes:
        lab.network.spaces.filter(name, [f"tcp sport {BUCKET_PORT} drop"])
    # More log than the whole disk holds.
    data.update(8)
    for name in lab.nodes:
        lab.network.spaces.filter(name, [])
    started = time.monotonic()
    lab.expect("archiving has resumed", put_offsite, 120)
    lab.notes.append(f"archiving resumed after {time.monotonic() - started:.0f} s")
    lab.notes.append("with backup_gap" if "backup_gap" in lab.alarms("n1") else "without backup_gap")
    data.note_retries()


def foreign_file(lab: Lab, at_leader: bool) -> None:
    data = filled(lab, DISK_MIB, 0.145, 500)
    data.update(0.15)
    time.sleep(NOTICE_SECONDS)
    # A refusal up to here is not the file's fault.
    data.update(0.05)
    leader = lab.leader()
    victim = leader if at_leader else lab.others(leader)[0]
    files = ForeignFiles(lab.disk(victim))
    data.use(lab.others(victim)[0])
    writers = keep_writing(lab, lab.others(victim)[0])
    for percent, per_key in ((32, 0.05), (1, 0.3), (0, 0.3)):
        lab.may_exit_once = set() if percent else {victim}
        files.leave_free(percent / 100)
        time.sleep(NOTICE_SECONDS)
        try:
            data.update(per_key)
        except Violation as error:
            raise Violation(f"with {percent} % free: {error}") from error
    writers.stop()
    files.remove()
    data.note_retries()
    if lab.is_quorate:
        lab.expect_caught_up(victim)


def slow_and_tight(lab: Lab) -> None:
    disks = [SlowDisk(lab, name, "state") for name in lab.nodes]
    data = filled(lab, DISK_MIB, 20_000 * version_bytes(100) / (DISK_MIB * MIB), 100)
    data.compact_every = 10_000
    for name, disk in zip(lab.nodes, disks, strict=True):
        ForeignFiles(lab.disk(name)).leave_free(110 / DISK_MIB)
        disk.delay_fsyncs(0.06)
    writers = Writers([lab.client(lab.leader(), 30)], lambda client: client.put("small", b"1"), 0.05)
    started = time.monotonic()
    while (elapsed := time.monotonic() - started) < 80:
        time.sleep(max(0, data.updated / 3000 - elapsed))
        data.update(0.5)
    writers.stop()
    lab.notes.append(f"{data.updated} updates; the longest small write took {max(writers.latencies):.1f} s")
    data.note_retries()
    if writers.errors:
        raise Violation(f"{len(writers.errors)} small writes failed: {writers.errors[0]}")


def exhausted(lab: Lab, resource: str, restart: bool) -> None:
    data = filled(lab, DISK_MIB, 0.02, 4000)
    victim = lab.others(lab.leader())[0]
    files = ForeignFiles(lab.disk(victim))
    take_all = files.take_all_inodes if resource == "inodes" else functools.partial(files.leave_free, 0)
    if restart:
        lab.stop(victim, signal.SIGTERM)
    elif resource == "bytes":
        lab.may_exit_once = {victim}
    log_start, writers = len(lab.log(victim)), keep_writing(lab, lab.others(victim)[0])
    take_all()
    if restart:
        lab.relaunch(victim)
    # Enough log for a new chunk and a snapshot, which need new files. The other program takes what the member frees.
    for _ in range(STAY_UP_SECONDS):
        data.update(0.7)
        take_all()
        time.sleep(1)
    writers.stop()
    lab.require_no_exit()
    data.note_retries()
    if lab.is_quorate:
        pattern = LOG_PATTERNS[resource]
        lab.expect(f"the log of {victim} matches /{pattern}/", lambda: re.search(pattern, lab.log(victim)[log_start:]))
        files.remove()
        lab.expect_caught_up(victim)


STAYS_UP = "Writes go on. Quorate's member does not exit in a loop, logs what it lacks, and catches up later."
CASES = [
    Case("updates", "disks", "Values of 500 bytes take 16 % of the disk, and are updated and compacted. No put is refused.", updates, is_busy=True),
    Case("archive-outage", "disks", "The archive is unreachable, on disks with seven times the data. No put is refused, and archiving resumes.",
         archive_outage, has_control=False, is_busy=True),
    Case("foreign-follower", "disks", "Another program's file leaves 32 %, 1 % and 0 % of a follower's disk free. No put is refused.",
         functools.partial(foreign_file, at_leader=False), is_busy=True),
    Case("foreign-leader", "disks", "The same on the leader's disk.", functools.partial(foreign_file, at_leader=True), is_busy=True),
    Case("slow-and-tight", "disks", "All state disks are four fifths full, and their fsyncs take 60 ms. 20,000 keys get up to 3,000 updates "
         "a second, and are compacted. No small write fails.", slow_and_tight, has_control=False, is_busy=True),
    *(
        Case(f"no-{resource}{'-restart' if restart else ''}", "disks",
             f"A follower {'restarts' if restart else 'runs'} without free {resource}. {STAYS_UP}",
             functools.partial(exhausted, resource=resource, restart=restart))
        for resource in LOG_PATTERNS
        for restart in (False, True)
    ),
]
