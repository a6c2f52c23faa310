"""The resident memory of a small store under a light load with compactions."""

import contextlib
import time

from suites.bench.lab import Lab, Samples, record
from suites.bench.stores import OBJECT_BYTES

CASE = "small store"
# 10 MB.
OBJECTS = 5_000
UPDATES_PER_SECOND, CLIENTS = 200, 16
COMPACTION_SECONDS = 60


def measure(lab: Lab) -> Samples:
    samples: Samples = {}
    flags = ("--rate", UPDATES_PER_SECOND, "--compact-every", f"{COMPACTION_SECONDS}s")
    # The load is light, so all systems can run at the same time.
    with contextlib.ExitStack() as stack:
        clusters = [stack.enter_context(lab.cluster(system, number=number)) for number, system in enumerate(lab.systems)]
        generators = [lab.filled(cluster, OBJECTS, OBJECT_BYTES) for cluster in clusters]
        loads = [stack.enter_context(generator.start("cas", CLIENTS, *flags)) for generator in generators]
        time.sleep(lab.scenarios.small_seconds)
        for cluster, load in zip(clusters, loads):
            cluster.require_running()
            final_mib, peak_mib = cluster.processes.memory_mib()
            found = load.stop()
            figures = {"peak_mib": peak_mib, "final_mib": final_mib, "rate": found["rate"], "compactions": found["compactions"]}
            record(samples, CASE, cluster.store.title, figures)
    return samples
