"""Row D11: flips a bit in each kind of file, in live bytes, garbage and headers, on one member and on all three.

Unlike D4 and D5, it knows what each bit belongs to. So every member must serve all values again, and keep its id unless
it has lost a promise to the others.
"""

import dataclasses
import itertools
import random
import shutil
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

from cluster import Failure
from lib.waiting import Waiter

from faultlib import Bench, Row
from faultlib.damage import command, rotting
from faultlib.lab import POLL_SECONDS, Lab, Violation
from faultlib.long_values import FLAGS, VALUE_BYTES, snapshot_links

KEYS = 400
# Every tenth key is written twice, and its first value is compacted.
REPLACED_STEP = 10
VALUE_HEADER_BYTES = 24
FILE_HEADER_BYTES = 8
# See src/storage/value_files/linked.rs.
SLOT_BYTES, BYTES_PER_SLOT = 32, 2048
SERVED_SECONDS_MAX = 90

Position = tuple[Path, int]


@dataclasses.dataclass
class Target:
    """A stopped member, and the values that no other member loses in this trial."""

    data: Path
    random: random.Random
    live: bytes
    garbage: bytes
    after_snapshot: bytes

    def start_of(self, pattern: str, value: bytes) -> Position:
        for path in sorted(self.data.glob(pattern)):
            if (offset := path.read_bytes().find(value)) >= 0:
                return path, offset
        raise Failure(f"no file {pattern} in {self.data} has the value")

    def within(self, pattern: str, value: bytes) -> Position:
        path, offset = self.start_of(pattern, value)
        return path, offset + self.random.randrange(len(value))

    def header_of(self, value: bytes) -> Position:
        path, offset = self.start_of(VALUES, value)
        within = self.random.randrange(VALUE_HEADER_BYTES)
        if (heads := path.with_suffix(".heads")).exists():
            return heads, (1 + offset // BYTES_PER_SLOT) * SLOT_BYTES + within
        return path, offset - VALUE_HEADER_BYTES + within

    def anywhere(self, pattern: str, first_bytes: int | None = None) -> Position:
        path = self.random.choice([path for path in sorted(self.data.glob(pattern)) if path.stat().st_size > 0])
        return path, self.random.randrange(first_bytes or path.stat().st_size)


VALUES = "state/*/values/*"
LOG = "log/*.wal"
SNAPSHOTS = "snapshots/*.snapshot"

REPAIRED: dict[str, Callable[[Target], Position]] = {
    "live value": lambda target: target.within(VALUES, target.live),
    "live value's header": lambda target: target.header_of(target.live),
    "garbage": lambda target: target.within(VALUES, target.garbage),
    "garbage's header": lambda target: target.header_of(target.garbage),
    "log before the snapshot": lambda target: target.within(LOG, target.live),
    "end mark": lambda target: target.anywhere("log/end"),
    "snapshot": lambda target: target.anywhere(SNAPSHOTS),
    "snapshot's header": lambda target: target.anywhere(SNAPSHOTS, FILE_HEADER_BYTES),
    "pages": lambda target: target.anywhere("state/*/slabs/*"),
    "sled's metadata": lambda target: target.anywhere("state/*/metadata/*"),
    "stamps": lambda target: target.anywhere("state/*/stamps"),
}

# These may hold a vote or an acknowledged entry, so the member may rejoin. That takes two healthy members.
REJOINED: dict[str, Callable[[Target], Position]] = {
    "log after the snapshot": lambda target: target.within(LOG, target.after_snapshot),
    "log's header": lambda target: target.anywhere(LOG, FILE_HEADER_BYTES),
    "identity": lambda target: target.anywhere("identity"),
}


def put(lab: Lab, key: str, value: bytes) -> bytes:
    if not lab.put("n1", key, value, timeout_ms=30_000):
        raise Failure(f"the put of {key} failed")
    return value


def copy_with_links(source: Path, target: Path) -> None:
    shutil.rmtree(target, ignore_errors=True)
    subprocess.run(["cp", "-a", source, target], check=True)


def prepare(bench: Bench, lab: Lab) -> tuple[dict[str, bytes], list[bytes]]:
    """Fills and stops the cluster. Returns the live values by key, and the compacted ones."""
    command(lab, lab.names(), "level", "raise")
    live = {f"k{number}": put(lab, f"k{number}", bench.random.randbytes(VALUE_BYTES)) for number in range(KEYS)}
    garbage = list(live.values())[::REPLACED_STEP]
    live |= {key: put(lab, key, bench.random.randbytes(VALUE_BYTES)) for key in list(live)[::REPLACED_STEP]}
    lab.converged()
    command(lab, lab.names(), "compact", str(lab.told("n1")["revision"]))
    lab.converged()
    for name in lab.names():
        lab.request(name, "GET", "/v1/snapshot", timeout=SERVED_SECONDS_MAX)
    if len(snapshot_links(lab)) < len(lab.names()):
        raise Failure("the snapshots are not shared, so the row proves nothing")
    live["last"] = put(lab, "last", bench.random.randbytes(VALUE_BYTES))
    lab.converged()
    lab.kill(*lab.names())
    for name, node in lab.nodes.items():
        copy_with_links(node.data, lab.folder / f"{name}.kept")
    return live, garbage


def await_values(lab: Lab, name: str, live: dict[str, bytes], damage: str) -> None:
    unread = dict(live)

    def read() -> bool:
        if not lab.nodes[name].running():
            raise Violation(f"{damage}: {name} has exited: {lab.nodes[name].said(1500)}")
        for key, value in list(unread.items()):
            status, body = lab.asked(name, "GET", f"/v1/kv/{key}")
            if status not in (200, 404):
                return False
            if body != value:
                raise Violation(f"{damage}: {name} serves a wrong value for {key}")
            del unread[key]
        return True

    try:
        Waiter(SERVED_SECONDS_MAX, POLL_SECONDS).until(f"{name} serves all values", read)
    except Failure as timeout:
        raise Violation(f"{damage}: {timeout}: {lab.nodes[name].said(1500)}") from None


def sweep(bench: Bench) -> None:
    lab = bench.lab(flags=FLAGS)
    lab.start()
    lab.ready()
    live, garbage = prepare(bench, lab)
    for kind, members in itertools.cycle(CASES):
        if not bench.more():
            return
        for name, node in lab.nodes.items():
            copy_with_links(lab.folder / f"{name}.kept", node.data)
            node.rejoins = kind in REJOINED
        damage = kind
        values = bench.random.sample(list(live.values())[:KEYS], members)
        for name, value in zip(bench.random.sample(lab.names(), members), values, strict=True):
            target = Target(lab.nodes[name].data, bench.random, value, bench.random.choice(garbage), live["last"])
            path, offset = (REPAIRED | REJOINED)[kind](target)
            flipped = path.read_bytes()[offset] ^ 1 << bench.random.randrange(8)
            with rotting(path) as file:
                file.seek(offset)
                file.write(bytes([flipped]))
            damage += f", byte {offset} of {path.relative_to(lab.folder)}"
        lab.start()
        for name in lab.names():
            await_values(lab, name, live, damage)
        if kind in REPAIRED and any(any(node.data.glob("damaged-*")) for node in lab.nodes.values()):
            raise Violation(f"{damage}: a member has rejoined")
        lab.serves_again(time.monotonic())
        lab.kill(*lab.names())
        bench.trial(members_damaged=members)


CASES = [*itertools.product(REPAIRED, (3, 1)), *itertools.product(REJOINED, (1,))]

ROWS = [
    Row(
        "D11",
        "a bit in live bytes, garbage or a header of each kind of file, on one node and on all",
        sweep,
        (len(CASES), 600),
        (10 * len(CASES), 3600),
        "clusters corrupted",
    ),
]
