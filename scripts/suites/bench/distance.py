"""Latency by the round trip between members, and with slow disks."""

from suites.bench.lab import DefaultQuorate, Lab, Samples, record

ROUND_TRIPS_MS = (2, 10, 30, 100)
# The round trip at which the read modes are measured too.
TYPICAL_MS = 30
SLOW_DISK_RTT_MS, SLOW_FSYNC_MS = 2, 8
OPERATIONS = ("put", "get")
KEYS, ARRIVALS_PER_SECOND = 2_000, 300


def case(operation: str, rtt_ms: int, fsync_ms: int = 0) -> str:
    return f"{operation} at {rtt_ms} ms" + (f", fsync +{fsync_ms} ms" if fsync_ms else "")


def measure(lab: Lab) -> Samples:
    samples: Samples = {}
    modes = [DefaultQuorate(lab.quorate, read_leases=True, local_reads=is_local) for is_local in (False, True)]
    for rtt_ms, fsync_ms in [*((rtt_ms, 0) for rtt_ms in ROUND_TRIPS_MS), (SLOW_DISK_RTT_MS, SLOW_FSYNC_MS)]:
        for system in lab.turns([*lab.systems, *(modes if rtt_ms == TYPICAL_MS else ())]):
            with lab.cluster(system, rtt_ms, fsync_ms) as cluster:
                generator = lab.filled(cluster, KEYS)
                for operation in OPERATIONS:
                    figures = lab.measure(cluster, generator, operation, 1, "--arrivals", ARRIVALS_PER_SECOND)
                    record(samples, case(operation, rtt_ms, fsync_ms), system.title, figures)
    return samples
