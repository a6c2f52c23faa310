"""Cases that check the formula of docs/operate/disk.md: a disk of six times the data is enough, and a drill fits in five more."""

import contextlib
import functools
import os
import re
import secrets
import shutil
import signal
import threading
import time
from pathlib import Path
from typing import Any

from cluster import Failure

from suites.bad_days.case import Case, Violation
from suites.bad_days.client import RequestError
from suites.bad_days.lab import MIB, Lab
from suites.bad_days.load import DataSet

VALUE_BYTES = {"24b": 24, "500b": 500, "4kb": 4000, "1mb": 1_000_000}
FOLDERS = ("state", "log", "snapshots", "drill")
# With a tenth of an update per key as history, the data stays below a sixth of the disk.
LIVE_SHARE = 0.85 / 6
UPDATES_PER_KEY = 10
# A drill is due each minute.
DRILL_SECONDS_MAX = 150
REPORT_SECONDS = 10
# Compaction lags by the records that checkpoints have written, less the keys and the compacted versions.
REPORTED_METRICS = re.compile(
    r"^quorate_(raft_(?:is_leader|term|(?:last_log|applied|snapshot|purged)_index)|store_(?:revision|compacted_revision|\w+_bytes)"
    r"|checkpoint_records_total|compacted_versions_total|apply_throttled_seconds_total|catchup_active|snapshot_installing) (\S+)$",
    re.MULTILINE,
)
LOG_LINES = 40


def folder_bytes(folder: Path) -> int:
    """A file with several links counts in each folder that has one."""
    sizes = {}
    for parent, _, names in os.walk(folder):
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                status = os.lstat(os.path.join(parent, name))
                sizes[status.st_ino] = status.st_blocks * 512
    return sum(sizes.values())


def fetch(lab: Lab, name: str, path: str) -> str:
    try:
        return lab.client(name, 2).request("GET", path).decode()
    except RequestError as error:
        return str(error)


def print_usage(lab: Lab, name: str) -> None:
    """One line for the case's log. A `.tmp` file is a snapshot in progress, which holds compaction back."""
    data = lab.nodes[name].data
    sizes = {"free": shutil.disk_usage(lab.disk(name)).free} | {f"{folder}/": folder_bytes(data / folder) for folder in FOLDERS}
    for file in sorted(data.glob("snapshots/*")):
        with contextlib.suppress(FileNotFoundError):
            sizes[file.name] = folder_bytes(file) if file.is_dir() else file.stat().st_size
    words = [f"{part}={size / MIB:.1f}MiB" for part, size in sizes.items()]
    words += [f"{metric}={float(value):.0f}" for metric, value in REPORTED_METRICS.findall(fetch(lab, name, "/metrics"))]
    print(time.strftime("%T", time.gmtime()), name, *words, flush=True)


def print_diagnosis(lab: Lab) -> None:
    """What each member has on its disk, what may hold that space, and what it has logged."""
    for name in lab.nodes:
        print(f"--- {name} at the failure")
        print_usage(lab, name)
        for path in ("/v1/alarms", "/v1/verify", "/v1/backups"):
            print(path, fetch(lab, name, path).strip())
        lines = lab.log(name).splitlines()
        earlier = [line for line in lines[:-LOG_LINES] if "space" in line]
        print(*earlier[-LOG_LINES:], "...", *lines[-LOG_LINES:], sep="\n", flush=True)


class DiskSampler:
    """Records the lowest free space of any member, and the largest size of each folder. Prints the usage regularly."""

    def __init__(self, lab: Lab) -> None:
        self.lab, self.free_min = lab, lab.settings.formula_disk_mib * MIB
        self.sizes_max = dict.fromkeys(FOLDERS, 0)
        threading.Thread(target=self.sample, daemon=True).start()
        threading.Thread(target=self.report, daemon=True).start()

    def report(self) -> None:
        while True:
            for name in self.lab.nodes:
                with contextlib.suppress(FileNotFoundError):
                    print_usage(self.lab, name)
            time.sleep(REPORT_SECONDS)

    def sample(self) -> None:
        while True:
            for name, node in self.lab.nodes.items():
                self.free_min = min(self.free_min, shutil.disk_usage(self.lab.disk(name)).free)
                for folder in FOLDERS:
                    self.sizes_max[folder] = max(self.sizes_max[folder], folder_bytes(node.data / folder))
            time.sleep(0.2)

    def __str__(self) -> str:
        sizes = ", ".join(f"{folder}/ {size / MIB:.0f}" for folder, size in self.sizes_max.items())
        return f"MiB: lowest free {self.free_min / MIB:.0f}, largest {sizes}"


def configure(lab: Lab, encrypted: bool) -> None:
    lab.resize_disks(lab.settings.formula_disk_mib)
    settings = ['full = "* * * * *"', 'drill = "* * * * *"']
    if encrypted:
        key, identity = lab.mount("keys", 1) / "data.key", lab.disk("keys") / "archive.key"
        key.touch(0o600)
        key.write_text(secrets.token_hex(32))
        lab.flags += ["--encryption-key-from", key]
        recipient = re.findall(r"age1\w+", lab.require_cli("backup", "keys", "generate", identity, endpoint=lab.urls["n1"]))[0]
        settings += [f'recipients = ["{recipient}"]', f'identity_file = "{identity}"']
    # The archive gets all updates, which can be more than the memory holds.
    archive = lab.folder / "scratch" / "archive"
    archive.mkdir(parents=True)
    lab.archive_to(str(archive), *settings)


def expect_drill(lab: Lab) -> None:
    """A scheduled drill must pass on disks of eleven times the data, which have their garbage and their log."""
    lab.resize_disks(lab.settings.formula_disk_mib * 11 // 6)
    after, log_starts = time.time(), {name: len(lab.log(name)) for name in lab.nodes}

    def has_drilled() -> bool:
        logs = "".join(lab.log(name)[start:] for name, start in log_starts.items())
        if failure := re.search(r"restore drill could not run.*error=(.*)", logs):
            raise Violation(f"a drill could not run: {failure[1].replace(f'{lab.folder}/', '')}")
        proofs = lab.client("n1").get("/v1/backups")["backups"][0].get("proofs") or {}
        if proofs.get("failed"):
            raise Violation(f"a drill failed: {proofs['failed']}")
        return (proofs.get("drilled_unix_ms") or 0) > after * 1000

    lab.expect("a scheduled drill has passed", has_drilled, DRILL_SECONDS_MAX)


def expect_catch_up_from_snapshot(lab: Lab, data: DataSet) -> None:
    leader = lab.leader()
    stopped = lab.others(leader)[0]
    data.use(leader)
    lab.stop(stopped, signal.SIGTERM)

    def status(name: str) -> Any:
        return lab.expect(f"{name} reports its status", functools.partial(lab.client(name).get, "/v1/status"))

    last_index, limit = status(leader)["last_log_index"], data.updated + 2 * UPDATES_PER_KEY * data.count
    while any((status(name)["purged_index"] or 0) <= last_index for name in lab.running):
        if data.updated > limit:
            raise Failure(f"the log that {stopped} needs was never purged, so it needs no snapshot")
        data.update(0.1)
    lab.relaunch(stopped)
    lab.expect_caught_up(stopped)
    data.update(0.2)
    data.require_complete(stopped)


def formula(lab: Lab, value_bytes: int, encrypted: bool) -> None:
    configure(lab, encrypted)
    lab.bootstrap()
    data, sampler = DataSet(lab, LIVE_SHARE * lab.settings.formula_disk_mib * MIB, value_bytes), DiskSampler(lab)
    try:
        data.use(lab.leader())
        data.fill()
        data.update(UPDATES_PER_KEY)
        lab.notes.append(f"{UPDATES_PER_KEY} updates per key")
        expect_catch_up_from_snapshot(lab, data)
        expect_drill(lab)
    except Exception:
        print_diagnosis(lab)
        lab.notes.append(f"diagnosis in {lab.folder / 'case.log'}")
        raise
    finally:
        lab.notes += [f"{data.count} keys", str(sampler)]
        data.note_retries()


CASES = [
    Case(f"formula-{size}{'-encrypted' if encrypted else ''}", "formula",
         f"Ten updates per key of {value_bytes:,} bytes{', encrypted' if encrypted else ''}, with an archive, a drill and a catch-up.",
         functools.partial(formula, value_bytes=value_bytes, encrypted=encrypted), has_control=False, is_busy=True, seconds_max=3600)
    for size, value_bytes in VALUE_BYTES.items()
    for encrypted in (False, True)
]
