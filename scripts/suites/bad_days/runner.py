"""Runs cases side by side, each cluster in namespaces of its own."""

import dataclasses
import os
import pickle
import shutil
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from cluster import ROOT, say
from lib.launcher import clean_environment

from suites.bad_days.case import Case, Outcome, Result, Settings, System

# The kernel ends all processes of a PID namespace with its first one, and their mounts and links go with them. So
# nothing is left, even if this script is killed.
ISOLATED = ("setpriv", "--pdeathsig", "KILL", "unshare", "--net", "--mount", "--pid", "--mount-proc", "--kill-child")
CLOUD_PREFIXES = ("AWS_", "AZURE_", "GOOGLE_", "SERVICE_ACCOUNT")
POLL_SECONDS = 0.2


def environment() -> dict[str, str]:
    """Without the developer's cloud credentials, proxies and resolver options."""
    def is_kept(name: str) -> bool:
        return not (name.startswith(CLOUD_PREFIXES) or name.lower().endswith("_proxy") or name in ("RES_OPTIONS", "LOCALDOMAIN"))

    return {name: value for name, value in clean_environment().items() if is_kept(name)} | {"PYTHONPATH": str(ROOT / "scripts")}


@dataclasses.dataclass
class Run:
    """One case on one system."""

    case: Case
    system: System
    folder: Path
    result: Result | None = None

    def start(self, settings: Settings) -> None:
        shutil.rmtree(self.folder, ignore_errors=True)
        self.folder.mkdir()
        request = self.folder / "request.pickle"
        request.write_bytes(pickle.dumps((self.case.name, self.system, settings, os.readlink("/proc/self/ns/mnt"))))
        self.started = time.monotonic()
        with (self.folder / "case.log").open("wb") as log:
            command = [*ISOLATED, sys.executable, "-B", "-m", "suites.bad_days.inside", str(request)]
            self.child = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=environment(), cwd=self.folder)

    def kill(self) -> None:
        self.child.kill()
        self.child.wait()
        # Only the logs stay.
        shutil.rmtree(self.folder / "scratch", ignore_errors=True)

    def has_ended(self) -> bool:
        seconds, file = time.monotonic() - self.started, self.folder / "result.pickle"
        is_running = self.child.poll() is None
        if is_running and seconds < self.case.seconds_max:
            return False
        self.kill()
        if is_running:
            self.result = Result(Outcome.FAILED, f"the case did not end within {self.case.seconds_max:g} s")
        elif file.exists():
            self.result = pickle.loads(file.read_bytes())
            file.unlink()
        else:
            self.result = Result(Outcome.ERROR, (self.folder / "case.log").read_text(errors="replace")[-300:])
        say(f"{self.folder.name} ({seconds:.0f} s): {self.result}")
        return True


def run_all(cases: Sequence[Case], settings: Settings, logs: Path, jobs: int, busy_jobs: int) -> list[Run]:
    """Returns the runs in the order of the cases, Quorate's before its control."""
    runs = []
    for case in cases:
        systems = [System.ETCD_MODE if case.has_control else System.SERVE]
        systems += [System.ETCD] if case.has_control and settings.etcd else []
        runs += [Run(case, system, logs / f"{case.name}.{system.value}") for system in systems]
    # The busy runs take longest in sum, so they get each free slot that they can use.
    waiting = sorted(runs, key=lambda run: (run.case.runs_alone, not run.case.is_busy))
    running: list[Run] = []
    try:
        while waiting or running:
            for run in list(waiting):
                if running and any(other.case.runs_alone for other in (run, *running)):
                    continue
                busy = sum(other.case.is_busy for other in running)
                if len(running) < jobs and (busy < busy_jobs or not run.case.is_busy):
                    run.start(settings)
                    waiting.remove(run)
                    running.append(run)
            time.sleep(POLL_SECONDS)
            running = [run for run in running if not run.has_ended()]
    finally:
        for run in running:
            run.kill()
    return runs


def exit_code(runs: Sequence[Run]) -> int:
    results = [(run.system, run.result.outcome) for run in runs if run.result]
    if any(outcome is Outcome.FAILED and system is not System.ETCD for system, outcome in results):
        return 1
    return 2 if any(outcome is Outcome.ERROR for _, outcome in results) else 0
