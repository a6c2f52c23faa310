"""Members in network namespaces whose outgoing traffic is limited, and the rate at which a member receives."""

import os
import shutil
import socket
import subprocess
import sys
import threading
import time
from pathlib import Path

import spaces
from cluster import Failure
from lib.stores import Member

from suites.bench.plain_copy import receive_mib_per_second

MBIT_PER_SECOND = 200
# The link's buffer: what it sends in this time.
QUEUE_MS = 50
PREFIX = "qb"
COPY_BYTES = 64 << 20
SAMPLE_SECONDS = 0.02
# The share of the bytes at each end that is not part of the transfer's rate: other traffic precedes and follows it.
MARGIN = 0.05
SENDER = "import socket, sys; socket.create_connection((sys.argv[1], int(sys.argv[2]))).sendall(bytes(int(sys.argv[3])))"


def require_tools() -> None:
    if os.geteuid() != 0 or not all(map(shutil.which, ("ip", "tc", "nsenter"))):
        raise Failure("the thin link of `catch-up` needs root, iproute2 and util-linux; leave it out with --no-thin-link")


def limit(namespaces: spaces.Spaces) -> None:
    for name in namespaces.addresses:
        namespaces.tc(name, "add", "tbf", "rate", f"{MBIT_PER_SECOND}mbit", "burst", "128kb", "latency", f"{QUEUE_MS}ms")


def copy_mib_per_second(namespaces: spaces.Spaces, sender: Member) -> float:
    """A plain TCP copy over the sender's link."""
    with socket.create_server((namespaces.host, 0)) as server:
        command = [*sender.prefix, sys.executable, "-c", SENDER, *map(str, server.getsockname()), str(COPY_BYTES)]
        with subprocess.Popen(command):
            return receive_mib_per_second(server)


class Meter:
    """Samples the bytes that a member's namespace has received, while the context is open."""

    def __init__(self, member: Member) -> None:
        # The counters are read through a process in the namespace, and the member's own has not started yet.
        self.command = [*member.prefix, "sh", "-c", "echo; exec cat"]
        self.samples: list[tuple[float, int]] = []
        self.is_done = threading.Event()
        self.thread = threading.Thread(target=self.sample)

    def sample(self) -> None:
        with subprocess.Popen(self.command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as anchor:
            assert anchor.stdout
            anchor.stdout.readline()
            while not self.is_done.wait(SAMPLE_SECONDS):
                counters = Path(f"/proc/{anchor.pid}/net/dev").read_text().partition(" net:")[2]
                self.samples.append((time.monotonic(), int(counters.split()[0])))

    def __enter__(self) -> None:
        self.thread.start()

    def __exit__(self, *_: object) -> None:
        self.is_done.set()
        self.thread.join()

    def received_bytes(self) -> int:
        return self.samples[-1][1] - self.samples[0][1]

    def mib_per_second(self) -> float:
        marks = (self.samples[0][1] + share * self.received_bytes() for share in (MARGIN, 1 - MARGIN))
        (start, start_bytes), (end, end_bytes) = (next(one for one in self.samples if one[1] >= mark) for mark in marks)
        return (end_bytes - start_bytes) / max(end - start, SAMPLE_SECONDS) / (1 << 20)
