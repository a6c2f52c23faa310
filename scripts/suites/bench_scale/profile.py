"""Samples all cores during a measurement, and divides their time among the parts of the system."""

import contextlib
import re
import subprocess
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from cluster import Failure

# Low, and without stacks, so that sampling does not change the figures.
SAMPLES_PER_SECOND = 199
# Functions of Quorate belong to the first part that matches their name and file.
PARTS = {
    "kernel": r"\[kernel",
    "allocation, copies": r"malloc|_rjem|\bmi_|_mi_|\bc?free\b|realloc|dealloc|memmove|memcpy|memset|bytes::bytes|raw_vec",
    "checksums, compression": r"crc32|xxh|sha2|ZSTD|HUF_|FSE_|HIST_|lz4",
    "state": r"quorate::(state|storage)|sled|quick_cache|btree|memcmp|slice::sort|indexmap",
    "Raft": r"openraft|raft_log|quorate::(raft|transport)",
    "HTTP/2, gRPC": r"\bh2::|hyper|\bhttp::|http_body|prost|tonic|axum|tower|quorate::(etcd|api|service|node)",
    "Tokio, other": "",
}
COLUMNS = ("idle", "other processes", *PARTS)


def shares(samples: Path, program: Path) -> list[int]:
    """The percent of all cores' time for each of `COLUMNS`."""
    command = ["perf", "script", "--input", str(samples), "--fields", "pid,ip,sym,dso"]
    lines = subprocess.run(command, check=True, capture_output=True, text=True).stdout.splitlines()
    functions = Counter((pid, function) for pid, _, function in (line.split(maxsplit=2) for line in lines))
    members = {pid for pid, function in functions if function.endswith(f"/{program.resolve().name})")}
    if not members:
        raise Failure(f"{samples} has no samples of {program}")
    counts: Counter[str] = Counter()
    for (pid, function), count in functions.items():
        if pid in members:
            counts[next(part for part, pattern in PARTS.items() if re.search(pattern, function))] += count
        else:
            counts["idle" if pid == "0" else "other processes"] += count
    return [round(100 * counts[column] / counts.total()) for column in COLUMNS]


@contextlib.contextmanager
def sampling(samples: Path) -> Iterator[None]:
    samples.unlink(missing_ok=True)
    # perf starts its command once it samples, and `cat` ends with its input.
    command = ["perf", "record", "-aqNB", "-e", "cpu-clock", "-F", str(SAMPLES_PER_SECOND), "-o", str(samples), "sh", "-c", "echo; exec cat"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as perf:
        if not (perf.stdout and perf.stdout.readline()):
            raise Failure("perf can't sample all cores; run as root, or without --profile")
        yield
