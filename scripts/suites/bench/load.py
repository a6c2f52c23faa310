"""Throughput and latency on loopback: by the number of clients, and by the size of values."""

import contextlib

from suites.bench.lab import VALUE_BYTES, Lab, Samples, record, wait_idle

CLIENTS = (1, 4, 16, 64, 256, 1024)
TYPICAL_CLIENTS = 64
# Reads run first, because writes leave background work behind.
OPERATIONS = ("get", "put")
KEYS = 20_000
WATCHERS, WATCHED_WRITERS = 1_000, 8
VALUE_KIB = (1, 8, 64, 1024)
VALUE_CLIENTS, VALUES_KIB_MAX = 16, 32 << 10


def clients_case(operation: str, clients: int) -> str:
    return f"{operation}, {clients} clients"


def value_case(operation: str, kib: int) -> str:
    return f"{operation} of {kib} KiB"


def compare(lab: Lab, keys: int, value_bytes: int, loads: dict[str, tuple[str, int]]) -> Samples:
    """Each round has fresh clusters. They take turns at each load, because a machine's speed changes within seconds."""
    samples: Samples = {}
    for number in range(lab.rounds):
        systems = lab.systems[:: -1 if number % 2 else 1]
        with contextlib.ExitStack() as stack:
            clusters = [stack.enter_context(lab.cluster(system, number=at)) for at, system in enumerate(systems)]
            generators = [lab.filled(cluster, keys, value_bytes) for cluster in clusters]
            for case, (kind, clients) in loads.items():
                for cluster, generator in zip(clusters, generators):
                    figures = lab.measure(cluster, generator, kind, clients, "--watchers", WATCHERS)
                    record(samples, case, cluster.store.title, figures)
                    wait_idle(cluster.processes)
    return samples


def by_clients(lab: Lab) -> Samples:
    loads = [(operation, clients) for operation in OPERATIONS for clients in CLIENTS]
    loads += [("cas", TYPICAL_CLIENTS), ("watch", WATCHED_WRITERS)]
    return compare(lab, KEYS, VALUE_BYTES, {clients_case(*load): load for load in loads})


def by_value_size(lab: Lab) -> Samples:
    samples: Samples = {}
    for kib in VALUE_KIB:
        loads = {value_case(operation, kib): (operation, VALUE_CLIENTS) for operation in OPERATIONS}
        samples |= compare(lab, min(KEYS, VALUES_KIB_MAX // kib), kib << 10, loads)
    return samples
