"""Runs the loads one after another, and prints the report."""

from pathlib import Path

import report
from cluster import ROOT, say
from lib import packages

from suites.load_test import bursts, memory, mixed, planted, ranges, readers
from suites.load_test.lab import Load, Outcome, Settings, run_load
from suites.load_test.requests import MIB

FOLDER = ROOT / "target" / "load-test"
STALL_GOAL_MS = 100

LOADS: dict[str, Load] = {
    load.__name__.replace("_", "-"): load
    for load in (
        readers.read_transactions, readers.gateway_ranges, readers.gateway_watches, readers.slow_readers,
        ranges.watched_delete, ranges.idle_watches, ranges.past_counts,
        bursts.keepalive_burst, bursts.watch_burst, bursts.call_burst,
        mixed.mixed,
    )
}
# An unoptimized gateway takes minutes to fill the default memory, so the short setting scales that memory down with these loads.
SCALED = ("gateway-ranges", "gateway-watches")
PLANTED = "planted-faults"
DESCRIPTIONS = {name: (job.__doc__ or "").splitlines()[0] for name, job in [*LOADS.items(), (PLANTED, planted.run)]}


def stall(seconds: float) -> str:
    text = f"{seconds * 1000:,.0f}"
    return f"**{text}**" if seconds * 1000 > STALL_GOAL_MS else text


def row(name: str, outcome: Outcome) -> list[str]:
    stalls = sorted(outcome.seen.stall_seconds.items(), key=lambda member: (member[0] != outcome.leader, member[0]))
    return [
        name, ", ".join(dict.fromkeys(finding.check.value for finding in outcome.findings)) or "passed",
        " / ".join(stall(seconds) for _, seconds in stalls) or "–",
        stall(outcome.seen.net_stall_seconds), stall(outcome.seen.write_seconds),
        f"{outcome.peak_bytes // MIB:,} / {outcome.bound_bytes // MIB:,}", f"{outcome.seconds:.1f}",
        " / ".join(f"{seconds:.1f}" for seconds in outcome.cpu_seconds),
    ]


def run(names: list[str], binary: Path, is_short: bool, seed: int) -> list[str]:
    """Returns the names of the loads that failed."""
    packages.install_grpc()
    say(f"seed {seed}")
    outcomes = {}
    for name in names:
        in_flight_bytes = memory.IN_FLIGHT_BYTES_MIN if is_short and name in SCALED else memory.IN_FLIGHT_BYTES
        settings = Settings(binary, is_short, f"{seed} {name}", FOLDER / name, in_flight_bytes)
        outcome = outcomes[name] = planted.run(settings) if name == PLANTED else run_load(LOADS[name], settings)
        say(f"{name}: {'FAILED' if outcome.findings else 'passed'} in {outcome.seconds:.1f} s")
        for check, text in outcome.findings:
            say(f"    {check.value}: {text}")
    head = ["load", "result", "longest stall, ms: leader / followers", "without waits for a core", "longest small put, ms"]
    head += ["memory, MiB: peak / bound", "seconds", "CPU seconds: members / clients"]
    print(report.table(head, [row(name, outcome) for name, outcome in outcomes.items() if name != PLANTED]))
    print(f"\nTimes above the goal of {STALL_GOAL_MS} ms are bold.")
    failed = [name for name, outcome in outcomes.items() if outcome.findings]
    print(f"load-test: {len(outcomes) - len(failed)} passed, {len(failed)} failed", flush=True)
    return failed
