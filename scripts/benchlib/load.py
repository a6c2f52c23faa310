"""Throughput and latency on loopback: by the number of clients, and by the size of values."""

from benchlib.lab import Lab, Samples, record, wait_idle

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


def by_clients(lab: Lab) -> Samples:
    samples: Samples = {}
    loads = [(operation, clients) for operation in OPERATIONS for clients in CLIENTS]
    for system in lab.turns(lab.systems):
        with lab.cluster(system) as cluster:
            generator = lab.filled(cluster, KEYS)
            for kind, clients in [*loads, ("cas", TYPICAL_CLIENTS), ("watch", WATCHED_WRITERS)]:
                figures = lab.measure(cluster, generator, kind, clients, "--watchers", WATCHERS)
                record(samples, clients_case(kind, clients), system.title, figures)
                wait_idle(cluster.processes)
    return samples


def by_value_size(lab: Lab) -> Samples:
    samples: Samples = {}
    for kib in VALUE_KIB:
        for system in lab.turns(lab.systems):
            with lab.cluster(system) as cluster:
                generator = lab.filled(cluster, min(KEYS, VALUES_KIB_MAX // kib), kib << 10)
                for operation in OPERATIONS:
                    figures = lab.measure(cluster, generator, operation, VALUE_CLIENTS)
                    record(samples, value_case(operation, kib), system.title, figures)
    return samples
