"""Cases with an unreadable or corrupt state store. They have no control, because etcd maps its file and has no scrub."""

import functools
import os
import signal
import time
from pathlib import Path

from cluster import Failure

from suites.bad_days.case import Case, Violation
from suites.bad_days.disk_faults import inject
from suites.bad_days.lab import CATCH_UP_SECONDS_MAX, MIB, Lab
from suites.bad_days.load import DataSet

EXIT_CORRUPT = 4


def filled(lab: Lab) -> DataSet:
    # A small buffer makes checkpoints frequent, so that the data is in sled's files.
    lab.flags += ["--write-buffer-bytes", "16MiB"]
    lab.bootstrap()
    data = DataSet(lab, 16 * MIB, 500)
    data.use(lab.leader())
    data.fill()
    return data


def largest_slab(lab: Lab, name: str) -> Path:
    return max(lab.nodes[name].data.glob("state/*/slabs/*"), key=lambda file: file.stat().st_blocks)


def expect_repaired(lab: Lab, data: DataSet, names: list[str]) -> None:
    started = time.monotonic()
    lab.expect("`quorate verify --status` reports no fault", lambda: lab.cli("verify", "--status").returncode == 0, CATCH_UP_SECONDS_MAX)
    lab.expect_writes("after the repair", seconds=CATCH_UP_SECONDS_MAX)
    for name in names:
        data.require_complete(name)
    lab.notes.append(f"repaired within {time.monotonic() - started:.0f} s")
    lab.require_cli("verify")


def unreadable_slab(lab: Lab) -> None:
    data = filled(lab)
    data.update(0.5)
    victim = lab.others(lab.leader())[0]
    slab = largest_slab(lab, victim)
    inode = slab.stat().st_ino
    trace = inject(lab, victim, "read,pread64", "error=EIO", slab.parent.iterdir())
    # sled reads a cached page only to move it out of a fragmented file, and it is unknown which file that will be.
    while "INJECTED" not in trace.read_text():
        if data.updated > 10 * data.count:
            raise Failure(f"{victim} never read a slab file, so the fault had no effect")
        data.update(0.1)
    lab.notes.append(f"EIO after {data.updated / data.count:.1f} updates per key")
    data.update(0.5)
    # The bad sectors stay until the member has replaced the file.
    lab.expect(f"{victim} has replaced its state store", lambda: not slab.exists() or slab.stat().st_ino != inode, CATCH_UP_SECONDS_MAX)
    lab.processes.stop(trace.stem, signal.SIGTERM)
    expect_repaired(lab, data, [victim])


def corrupt(slab: Path) -> None:
    """Flips a byte in each slot, because any single slot may be free. Keeps the time of modification, as a disk does."""
    before = slab.stat()
    with slab.open("r+b") as file:
        for at in range(20, before.st_size, int(slab.name)):
            os.pwrite(file.fileno(), bytes([os.pread(file.fileno(), 1, at)[0] ^ 0xFF]), at)
    os.utime(slab, ns=(before.st_atime_ns, before.st_mtime_ns))


def corrupt_pages(lab: Lab, everywhere: bool) -> None:
    data = filled(lab)
    lab.require_cli("verify")
    victims = list(lab.nodes) if everywhere else lab.others(lab.leader())[:1]
    for name in victims:
        corrupt(largest_slab(lab, name))
    done = lab.cli("verify")
    lab.require_no_exit()
    if done.returncode != EXIT_CORRUPT:
        raise Violation(f"`quorate verify` exited with {done.returncode}, not {EXIT_CORRUPT}: {done.stdout[-300:]}")
    if not everywhere:
        lab.expect_writes("after the scrub", lab.others(victims[0]))
    expect_repaired(lab, data, victims)


CASES = [
    Case("slab-eio", "disks", "Reads of sled's slab files fail with EIO during writes. The member repairs itself while it runs.",
         unreadable_slab, has_control=False, is_busy=True),
    Case("corrupt-one", "disks", "`quorate verify` finds corrupt pages on a follower. The member repairs itself while it runs.",
         functools.partial(corrupt_pages, everywhere=False), has_control=False),
    Case("corrupt-all", "disks", "The same on all three members at once.", functools.partial(corrupt_pages, everywhere=True), has_control=False),
]
