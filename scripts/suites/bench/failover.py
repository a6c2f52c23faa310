"""The time without a successful write after the leader is killed or frozen."""

from lib.failover import outage_ms
from lib.stores import proxied

from suites.bench.distance import TYPICAL_MS
from suites.bench.lab import THREE_ZONES, DefaultQuorate, Lab, Samples, record

ROUND_TRIPS_MS = (2, TYPICAL_MS, 100)
FAULTS = ("kill", "freeze")


def case(fault: str, rtt_ms: int) -> str:
    return f"{fault} at {rtt_ms} ms"


def measure(lab: Lab) -> Samples:
    samples: Samples = {}
    for rtt_ms in ROUND_TRIPS_MS:
        with_leases = [DefaultQuorate(lab.quorate, read_leases=True)] if rtt_ms == TYPICAL_MS else []
        for system in [*lab.systems, *with_leases]:
            # Unlike the precise proxy, these also delay a connection's start and its reset.
            with proxied(system, THREE_ZONES, rtt_ms, lab.folder / "cluster") as (cluster, _):
                # Election timeouts are random, so this needs more samples than a load.
                for fault in FAULTS * (2 * lab.rounds - 1):
                    record(samples, case(fault, rtt_ms), system.title, {"ms": outage_ms(cluster, fault)})
                cluster.kill()
    return samples
