"""The cost of updates, averaged over whole snapshot cycles.

Members take snapshots at different times. So each member's cost is taken from the end of its first snapshot to the end
of its last one, and divided by the updates in that time.
"""

import dataclasses
import itertools
import statistics
import time

from cluster import say
from lib.client_load import Figures, Generator

from suites.bench_scale.lab import CLIENTS, SAMPLE_SECONDS, Cluster, Trial

PROGRESS_SAMPLES = 20


@dataclasses.dataclass(frozen=True)
class Sample:
    """The totals of one member, and of the load."""

    seconds: float
    updates: float
    cpu_seconds: float
    written_bytes: int
    snapshots: float


def snapshot_ends(samples: list[Sample]) -> list[Sample]:
    return [after for before, after in itertools.pairwise(samples) if after.snapshots > before.snapshots]


def measure_updates(trial: Trial, cluster: Cluster, objects: Generator, kind: str = "cas") -> Figures:
    """`cycles` is the fewest whole cycles of any member. With none, the figures are those of the whole run."""
    options, is_etcd = trial.options, trial.system.is_etcd
    samples: dict[str, list[Sample]] = {name: [] for name in cluster.members}
    updates_min = options.turnover * objects.keys if kind == "cas" and trial.system.name == "quorate" else 0
    seconds = updates = longest = compactions = retries = 0.0
    with objects.start(kind, CLIENTS, "--compact-every", f"{round(options.compact_seconds * 1000)}ms") as load:
        for number in itertools.count(1):
            lap = load.lap()
            seconds, updates = seconds + lap["seconds"], updates + lap["items"]
            longest, compactions = max(longest, lap["max_ms"]), compactions + lap["compactions"]
            retries += lap["retries"]
            for name, own in samples.items():
                usage = cluster.processes.cpu_seconds([name]), cluster.proc_field(name, "io", "write_bytes")
                snapshots = 0 if is_etcd else cluster.metric(name, "quorate_snapshot_build_seconds_count")
                own.append(Sample(seconds, updates, *usage, snapshots))
            ends = [snapshot_ends(own) for own in samples.values()]
            cycles = max(0, min(map(len, ends)) - 1)
            # etcd's snapshots copy no data, so it has no cycle.
            has_cycles = is_etcd or cycles >= options.cycles or seconds >= options.cycle_seconds
            if has_cycles and seconds >= options.update_seconds and updates >= updates_min:
                break
            if number % PROGRESS_SAMPLES == 0:
                say(f"      {seconds:.0f} s: {updates:,.0f} requests, longest {longest:,.0f} ms, snapshots {[*map(len, ends)]}")
            time.sleep(SAMPLE_SECONDS)
        longest = max(longest, load.stop()["max_ms"])
    if not is_etcd and not cycles:
        say(f"      NO whole snapshot cycle in {seconds:.0f} s; raise --cycle-seconds")
    windows = [(own[0], own[-1], max(1, own[-1].updates - own[0].updates)) for own in (ends if cycles else samples.values())]
    return {
        "rate": statistics.mean(count / (last.seconds - first.seconds) for first, last, count in windows),
        "cpu": sum((last.cpu_seconds - first.cpu_seconds) * 1e6 / count for first, last, count in windows),
        "written": statistics.mean((last.written_bytes - first.written_bytes) / count for first, last, count in windows) / objects.value_bytes,
        "max_ms": longest,
        "retries": retries,
        "cycles": cycles,
        "compactions": compactions,
        "turnover": updates / objects.keys,
    }
