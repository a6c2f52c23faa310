"""Rows D8 and D10: power cuts while the state shares its files of long values with the log, and with snapshots."""

import contextlib
import itertools
import re
import shutil
from collections.abc import Callable
from pathlib import Path

from cluster import Failure
from lib.waiting import Waiter

from faultlib import Bench, Row, Skip
from faultlib.lab import POLL_SECONDS, SMALL_FILES, Lab, Violation
from faultlib.power import FILESYSTEMS, cut, cut_some, disks_for, need

# Gives checkpoints and chunks of 8 MiB. The cache is so small that reads go to the files.
FLAGS = ("--write-buffer-bytes", "32MiB", "--snapshot-log-bytes", "32MiB", "--value-cache-bytes", "1MiB")
VALUE_BYTES = 64 << 10
SNAPSHOT_VALUE_BYTES = 2 << 10
DISK_BYTES = 4 << 30
ROUND_CUTS = 4
LINK_SECONDS_MAX = 60
SNAPSHOT_SECONDS_MAX = 120
# A node repairs a corrupt value file by rebuilding its state, so only its log shows the corruption.
CORRUPT_VALUE_LINE = re.compile(r".*(file [0-9]+ of values|value file [0-9]+|the value of [0-9]+ bytes at|skipping a corrupt snapshot).*")


def linked(lab: Lab) -> set[Path]:
    return {heads for node in lab.nodes.values() for heads in node.data.glob("state/*/values/*.heads")}


def snapshot_links(lab: Lab) -> set[Path]:
    return {folder for node in lab.nodes.values() for folder in node.data.glob("snapshots/[1-9]*.values")}


def wait_for_link(lab: Lab, links: Callable[[Lab], set[Path]]) -> None:
    """Returns as soon as some node has begun to share a file."""
    before = links(lab)
    try:
        Waiter(LINK_SECONDS_MAX, POLL_SECONDS).until("a file is linked", lambda: links(lab) - before)
    except Failure as timeout:
        raise Violation(f"{timeout}: the row proves nothing") from None


def read_everything(lab: Lab) -> None:
    """A snapshot reads every version from its value file."""
    for name, node in lab.nodes.items():
        status, _ = lab.request(name, "GET", "/v1/snapshot", timeout=SNAPSHOT_SECONDS_MAX)
        if corruption := CORRUPT_VALUE_LINE.search(node.log.read_text(errors="replace")):
            raise Violation(f"{name}: {corruption[0]}")
        if status != 200:
            raise Violation(f"{name} failed to create a snapshot: {status}")


def one_round(bench: Bench, kind: str, shares_snapshots: bool) -> None:
    """Each round gets a new cluster, because history fills the disks."""
    need(kind)
    lab = bench.lab(flags=SMALL_FILES if shares_snapshots else FLAGS)
    with contextlib.ExitStack() as stack:
        disks = disks_for(stack, lab, kind, DISK_BYTES)
        lab.start()
        lab.ready()
        with bench.round(lab, mix="registers", value_bytes=SNAPSHOT_VALUE_BYTES if shares_snapshots else VALUE_BYTES):
            for _ in bench.some(ROUND_CUTS):
                wait_for_link(lab, snapshot_links if shares_snapshots else linked)
                cut_some(bench, kind, lab, disks)
                if shares_snapshots:
                    # A node loses its state, and must rebuild it from a shared snapshot.
                    name = bench.random.choice(lab.names())
                    cut(lab, [name], disks)
                    disks[name].power_comes_back()
                    shutil.rmtree(lab.nodes[name].data / "state")
                    lab.start(name)
                    lab.ready()
        read_everything(lab)
    shutil.rmtree(lab.folder)


def cuts(bench: Bench, shares_snapshots: bool = False) -> None:
    for kind in itertools.cycle(FILESYSTEMS):
        try:
            one_round(bench, kind, shares_snapshots)
        except Skip as reason:
            bench.skip(kind, reason)
        if len(bench.result.skipped) == len(FILESYSTEMS):
            raise Skip("; ".join(bench.result.skipped))
        if not bench.more():
            return


def snapshot_cuts(bench: Bench) -> None:
    cuts(bench, shares_snapshots=True)


ROWS = [
    Row("D8", "D1 with values of 64 KiB, whose files log and state share", cuts, (2, 30), (200, 3600), "power cuts"),
    Row("D10", "D1 with shared snapshots, and a state that is lost in a cut", snapshot_cuts, (2, 30), (200, 3600), "power cuts"),
]
