"""The section of bench-growth that overwrites a few keys many times and compacts history, for Quorate and etcd."""

import contextlib
import json
import subprocess
import time
import urllib.error
import urllib.request
from typing import Any, ClassVar

import report
from cluster import FILL_KEYS, NODES, Failure, Processes, Quorate, say
from etcd import Etcd, build_load, find_etcd

from growth import (
    CLIENTS,
    FILL_SECONDS_MAX,
    REST_SECONDS_MAX,
    START_SECONDS_MAX,
    VALUE_BYTES,
    Bench,
    Section,
    Watcher,
    filled_bytes,
)
from growth.pauses import beside_row, summary

KEYS = 10_000
# bench/000000000
KEY_BYTES = 15
MIB = 1 << 20
COMMAND_SECONDS_MAX = 60
WINDOW_SECONDS = 1.0
# Nodes check every ten seconds whether they can shrink the log and the snapshots.
STILL_SECONDS = 15.0
# etcd keeps this many entries in memory before it takes a snapshot. An entry here has many puts, so the setting is
# scaled down to the same number of puts.
ETCD_SNAPSHOT_ENTRIES = 100_000


class CompactedQuorate(Quorate):
    """Quorate, with a client that compacts its history periodically."""

    name = "Quorate"
    parts: ClassVar = {"state": "state", "log": "log", "snapshots": "snapshots"}

    def __init__(self, options: Any) -> None:
        super().__init__(options.quorate, start_seconds_max=START_SECONDS_MAX)
        self.keep = options.overwrites_keep
        self.previous_revision = 0

    def revision(self) -> int:
        with urllib.request.urlopen(f"{self.urls[NODES[0]]}/v1/status", timeout=COMMAND_SECONDS_MAX) as answer:
            return int(json.load(answer)["revision"])

    def compact(self, revision: int | None = None) -> None:
        # Under full load, the request may have to wait.
        command = [str(self.binary), "compact", str(revision or self.revision()), "--endpoint", ",".join(self.urls.values())]
        command += ["--timeout", f"{COMMAND_SECONDS_MAX}s"]
        done = subprocess.run(command, check=False, capture_output=True, text=True, timeout=2 * COMMAND_SECONDS_MAX)
        if done.returncode != 0:
            raise Failure(f"'quorate compact' exited with {done.returncode}: {done.stderr.strip()[-500:]}")

    def compact_older(self) -> None:
        """Compacts up to the revision that was current at the previous call."""
        if self.previous_revision:
            self.compact(self.previous_revision)
        self.previous_revision = self.revision()

    def periodic_compaction(self) -> contextlib.AbstractContextManager[Any]:
        return Watcher(self.keep, self.compact_older)

    def overwrite(self, passes: int) -> None:
        self.fill(0, KEYS, VALUE_BYTES, FILL_SECONDS_MAX, passes)

    def put(self) -> dict[str, Any]:
        found: dict[str, Any] = self.load("put", CLIENTS, WINDOW_SECONDS, KEYS, VALUE_BYTES)
        return found

    def removed(self) -> tuple[float, float]:
        """The versions removed so far per node, and a progress counter that rises while any node removes versions."""
        versions = sum(self.metrics(name)["compacted_versions_total"] for name in self.nodes)
        return versions / len(self.nodes), versions


class CompactedEtcd(Etcd):
    """etcd, which compacts by itself."""

    name = "etcd"
    parts: ClassVar = {"state": "member/snap/db", "log": "member/wal", "snapshots": "member/snap/*.snap"}

    def __init__(self, options: Any) -> None:
        flags: list[object] = ["--auto-compaction-mode", "periodic", "--auto-compaction-retention", f"{options.overwrites_keep:g}s"]
        flags += ["--snapshot-count", ETCD_SNAPSHOT_ENTRIES // FILL_KEYS]
        super().__init__(find_etcd(options.etcd), build_load(options.etcd_load), flags)

    def compact(self) -> None:
        revision = self.gateway(self.addresses[0], "maintenance/status", {})["header"]["revision"]
        # Auto-compaction may have reached this revision already.
        with contextlib.suppress(urllib.error.HTTPError):
            self.gateway(self.addresses[0], "kv/compaction", {"revision": revision})

    def periodic_compaction(self) -> contextlib.AbstractContextManager[Any]:
        return contextlib.nullcontext()

    def overwrite(self, passes: int) -> None:
        self.load("fill", CLIENTS, FILL_SECONDS_MAX, KEYS, VALUE_BYTES, ["--passes", passes, "--batch", FILL_KEYS])

    def put(self) -> dict[str, Any]:
        return self.load("put", CLIENTS, WINDOW_SECONDS, KEYS, VALUE_BYTES)

    def removed(self) -> tuple[float, float]:
        """As for Quorate. etcd counts versions only when a compaction ends, so its pauses serve as progress."""
        versions = pauses = 0.0
        for address in self.addresses:
            with urllib.request.urlopen(f"http://{address}/metrics", timeout=COMMAND_SECONDS_MAX) as answer:
                counters = dict(line.rsplit(" ", 1) for line in answer.read().decode().splitlines())
            versions += float(counters["etcd_debugging_mvcc_db_compaction_keys_total"])
            pauses += float(counters["etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds_count"])
        return versions / len(self.addresses), pauses

    def defragment(self) -> None:
        for address in self.addresses:
            self.gateway(address, "maintenance/defragment", {})


def sizes(processes: Processes, parts: dict[str, str]) -> dict[str, float]:
    """The disk usage of each part of the largest node."""
    by_node = [{part: processes.disk_bytes(f"{name}/{pattern}") for part, pattern in parts.items()} for name in NODES]
    return max(by_node, key=lambda node: sum(node.values()))


def windows(store: Any, before: float, count: int, whole: bool) -> list[dict[str, Any]]:
    """Measures puts in `count` windows. Unless `whole` is set, stops once a compaction has begun and ended.

    `before` is the progress counter at the start.
    """
    found: list[dict[str, Any]] = []
    while len(found) < count and (whole or not any(one["removes"] for one in found) or found[-1]["removes"]):
        one = store.put()
        _, now = store.removed()
        found.append({field: one[field] for field in ("rate", "p50_ms", "p99_ms", "max_ms", "errors")} | {"removes": now > before})
        before = now
    return found


def wait_for_compaction(store: Any) -> float:
    """Waits until no more versions are removed, and returns the progress counter."""
    before, deadline = -1.0, time.monotonic() + REST_SECONDS_MAX
    while (now := store.removed()[1]) > before:
        if time.monotonic() > deadline:
            say(f"    {store.name} still removes versions after {REST_SECONDS_MAX} s more; measuring nevertheless")
            break
        before = now
        time.sleep(WINDOW_SECONDS)
    return float(now)


def settle(processes: Processes, store: Any) -> None:
    """Waits until the files of the nodes have had the same size for a while."""
    before, since, deadline = None, time.monotonic(), time.monotonic() + REST_SECONDS_MAX
    while time.monotonic() < min(since + STILL_SECONDS, deadline):
        if (now := sizes(processes, store.parts)) != before:
            before, since = now, time.monotonic()
        time.sleep(WINDOW_SECONDS)


def measure_store(bench: Bench, store: Any) -> dict[str, Any]:
    """Runs all phases of the measurement on one store."""
    options = bench.options
    seen: list[dict[str, Any]] = []
    with Processes(bench.folder) as processes:

        def record_sizes(when: str) -> None:
            memory, most = processes.memory_mib()
            seen.append({"when": when, "rss_mib": memory, "peak_mib": most} | sizes(processes, store.parts))
            say(f"    {store.name} {when}: " + ", ".join(f"{part} {seen[-1][part] / MIB:,.1f} MiB" for part in store.parts) + f", memory {memory:,.0f} MiB")

        store.start(processes)
        with store.periodic_compaction():
            began = time.monotonic()
            store.overwrite(max(1, options.overwrites // KEYS))
            took = time.monotonic() - began
            say(f"    {store.name}: {options.overwrites:,} overwrites in {took:.0f} s")
            record_sizes("after the load")
            before, steps = store.removed()
            store.compact()
            removing = windows(store, steps, options.overwrites_windows, whole=False)
        store.compact()
        time.sleep(options.overwrites_pause)
        after, _ = store.removed()
        record_sizes(f"{options.overwrites_pause:g} s later")
        if isinstance(store, CompactedEtcd):
            store.defragment()
            record_sizes("defragmented")
        steps = wait_for_compaction(store)
        settle(processes, store)
        record_sizes("once all is removed")
        quiet = windows(store, steps, options.overwrites_windows, whole=True)
    bench.errors += sum(one["errors"] for one in removing + quiet)
    return {"store": store.name, "seconds": took, "seen": seen, "removed": after - before, "removing": removing, "quiet": quiet}


def size_cells(seen: list[dict[str, Any]], moments: list[str], live: int) -> list[str]:
    """Cells with the sizes at each moment; only etcd has the one after defragmentation."""
    by_moment = {one["when"]: one for one in seen}
    parts = list(CompactedQuorate.parts)
    columns = [[one[part] / MIB for part in parts] + [sum(one[part] for part in parts) / live, one["rss_mib"]] for one in seen]
    cells = dict(zip(by_moment, columns, strict=True))
    nothing = ["–"] * (len(parts) + 2)
    texts = [[report.figure(figure) for figure in cells[moment]] if moment in cells else nothing for moment in moments]
    return [" → ".join(column) for column in zip(*texts, strict=True)]


def overwrites(bench: Bench) -> Section:
    """Size and memory after many overwrites of few keys, and puts while old versions are removed."""
    options = bench.options
    live = KEYS * (KEY_BYTES + VALUE_BYTES)
    # No safety factor, because most of the data is compacted during the load.
    bench.need_disk(filled_bytes(options.overwrites, VALUE_BYTES), factor=1)
    beside, found = [], []
    for store in (CompactedQuorate(options), CompactedEtcd(options)):
        one = measure_store(bench, store)
        found.append(one)
        removing = [window for window in one["removing"] if window["removes"]]
        quiet = [window for window in one["quiet"] if not window["removes"]]
        if removing and quiet:
            cells, _ = summary(removing, quiet, float("inf"))
            beside.append(beside_row("old versions are removed" + ("" if store.name == "Quorate" else f", {store.name}"), "put", cells))
    summaries = "; ".join(
        f"{one['store']} took {one['seconds']:.0f} s, and had {one['removed']:,.0f} versions to remove then"
        for one in found
    )
    about = (
        f"{options.overwrites:,} overwrites of {KEYS:,} keys of {VALUE_BYTES} bytes ({live / MIB:.1f} MiB), {FILL_KEYS} in a transaction; history of "
        f"{options.overwrites_keep:g} s is kept, by `quorate compact` and by etcd's auto-compaction; then all history is compacted, under puts in windows of "
        f"{WINDOW_SECONDS:g} s; the largest of three nodes; {summaries}"
    )
    # Only etcd has all moments.
    moments = [seen["when"] for seen in found[-1]["seen"]]
    head = [" → ".join(moments), *(f"{part} MiB" for part in CompactedQuorate.parts), "× live data", "memory MiB"]
    rows = [[one["store"], *size_cells(one["seen"], moments, live)] for one in found]
    return Section(about, report.table(head, rows), [], {"stores": found, "live_bytes": live}, beside=beside, in_full=True)
