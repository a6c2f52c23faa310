"""The latency of single requests at one member."""

import contextlib
import os
import time
from collections.abc import Iterator

from cluster import Failure
from lib.stores import Cluster, Member

PROTOCOLS = ("HTTP", "gRPC")
# After a change of the leader: time to open connections and to obtain a read lease.
REST_SECONDS = 1.0
# Requests that open connections, and are not counted.
WARM_UP_REQUESTS = 1


def request_times(cluster: Cluster, member: Member, protocol: str, kinds: list[str], samples: int) -> Iterator[tuple[str, list[float]]]:
    """Requests one after another on one connection. All must succeed, and each get must return the last put."""
    with contextlib.closing(cluster.store.client(protocol, member)) as client:
        value = os.urandom(16).hex().encode()
        client.put(value)
        for kind in kinds:
            times = []
            for _ in range(WARM_UP_REQUESTS + samples):
                started = time.perf_counter()
                if kind == "put":
                    client.put(value)
                elif not client.get().endswith(value):
                    raise Failure(f"{cluster.store.title}: a get at {member.name} over {protocol} missed the last put")
                times.append((time.perf_counter() - started) * 1000)
            yield kind, times[WARM_UP_REQUESTS:]
