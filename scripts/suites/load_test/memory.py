"""The members' memory settings, and the bound that docs/operate/sizing.md ("Memory for requests") derives from them."""

import dataclasses

from suites.load_test.requests import MIB

CAP_BYTES = 2048 * MIB
# The default of `--in-flight-bytes-max`, and its minimum.
IN_FLIGHT_BYTES, IN_FLIGHT_BYTES_MIN = 128 * MIB, 16 * MIB
# Far below the defaults, under which the caches alone could take most of the cap.
CACHE_BYTES = {"write-buffer-bytes": 64 * MIB, "state-cache-bytes": 80 * MIB, "value-cache-bytes": 32 * MIB, "log-cache-bytes": 16 * MIB}
LOG_FILE_BYTES = 64 * MIB
KEY_BYTES, PAGES_BYTES, CONNECTION_BYTES, CALL_BYTES = 160, 100 * MIB, 400 << 10, 64 << 10


@dataclasses.dataclass(frozen=True)
class Demand:
    """What a load asks of one member, as far as the bound depends on it."""

    # The largest response: its size on the wire, and its number of keys.
    response_bytes: int = 0
    response_keys: int = 0
    connections: int = 64
    calls: int = 64
    reads_http_pages: bool = False
    # The load writes nothing, so the write buffer and the caches do not grow.
    only_reads: bool = False


def flags(in_flight_bytes: int) -> list[str]:
    return [f"--{name}={size}" for name, size in (CACHE_BYTES | {"in-flight-bytes-max": in_flight_bytes}).items()]


def bound_bytes(before_bytes: int, in_flight_bytes: int, demand: Demand) -> int:
    """`before_bytes` is the member's peak before the load."""
    normal = before_bytes + (0 if demand.only_reads else sum(CACHE_BYTES.values()) + LOG_FILE_BYTES)
    oversized = 2 * (demand.response_bytes + KEY_BYTES * demand.response_keys)
    clients = CONNECTION_BYTES * demand.connections + CALL_BYTES * demand.calls
    return normal + 3 * in_flight_bytes + oversized + (PAGES_BYTES if demand.reads_http_pages else 0) + clients
