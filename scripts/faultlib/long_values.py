"""Row D8: power cuts while log and state share files of long values. Other rows' files are too small to be shared."""

import contextlib
import itertools
import re
import shutil
from pathlib import Path

from cluster import Failure
from waiting import Waiter

from faultlib import Bench, Row, Skip
from faultlib.lab import POLL_SECONDS, Lab, Violation
from faultlib.power import FILESYSTEMS, cut_some, disks_for, need

# Gives checkpoints and chunks of 8 MiB. The cache is so small that reads go to the files.
FLAGS = ("--write-buffer-bytes", "32MiB", "--snapshot-log-bytes", "32MiB", "--value-cache-bytes", "1MiB")
VALUE_BYTES = 64 << 10
DISK_BYTES = 4 << 30
ROUND_CUTS = 4
LINK_SECONDS_MAX = 60
SNAPSHOT_SECONDS_MAX = 120
# A node repairs a corrupt value file by rebuilding its state, so only its log shows the corruption.
CORRUPT_VALUE_LINE = re.compile(r".*(file [0-9]+ of values|value file [0-9]+|the value of [0-9]+ bytes at).*")


def linked(lab: Lab) -> set[Path]:
    return {heads for node in lab.nodes.values() for heads in node.data.glob("state/*/values/*.heads")}


def wait_for_link(lab: Lab) -> None:
    """Returns as soon as some node has begun to share a chunk."""
    before = linked(lab)
    try:
        Waiter(LINK_SECONDS_MAX, POLL_SECONDS).until("a chunk is linked", lambda: linked(lab) - before)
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


def one_round(bench: Bench, kind: str) -> None:
    """Each round gets a new cluster, because history fills the disks."""
    need(kind)
    lab = bench.lab(flags=FLAGS)
    with contextlib.ExitStack() as stack:
        disks = disks_for(stack, lab, kind, DISK_BYTES)
        lab.start()
        lab.ready()
        with bench.round(lab, mix="registers", value_bytes=VALUE_BYTES):
            for _ in bench.some(ROUND_CUTS):
                wait_for_link(lab)
                cut_some(bench, kind, lab, disks)
        read_everything(lab)
    shutil.rmtree(lab.folder)


def cuts(bench: Bench) -> None:
    for kind in itertools.cycle(FILESYSTEMS):
        try:
            one_round(bench, kind)
        except Skip as reason:
            bench.skip(kind, reason)
        if len(bench.result.skipped) == len(FILESYSTEMS):
            raise Skip("; ".join(bench.result.skipped))
        if not bench.more():
            return


ROWS = [Row("D8", "D1 with values of 64 KiB, whose files log and state share", cuts, (2, 30), (200, 3600), "power cuts")]
