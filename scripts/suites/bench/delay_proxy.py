"""Runs delay-proxy, which adds a precise delay to TCP connections. For losses and cuts, see links.py."""

import contextlib
import os
import socket
import statistics
import subprocess
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

from cluster import Failure, free_ports
from lib.socket_owners import Address

EXAMPLE = "delay-proxy"
CALIBRATION_ROUND_TRIPS = 200


def prioritize(pid: int) -> bool:
    """Gives a process real-time priority if that is permitted. Without it, delays grow while all cores are busy."""
    try:
        for thread in os.listdir(f"/proc/{pid}/task"):
            os.sched_setscheduler(int(thread), os.SCHED_FIFO, os.sched_param(1))
    except PermissionError:
        return False
    return True


@contextlib.contextmanager
def running(binary: Path, routes: Mapping[Address, Address], rtt_ms: Callable[[Address, Address], float], log: Path) -> Iterator[bool]:
    """Forwards each key of `routes` to its value. Yields whether the proxy has real-time priority.

    `rtt_ms` gets the caller's address and the proxy's address of each new connection.
    """
    command = [str(binary), *("{}:{}={}:{}".format(*listen, *target) for listen, target in routes.items())]
    with log.open("ab") as errors, subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=errors, bufsize=0) as child:
        assert child.stdin and child.stdout
        requests, responses = child.stdout, child.stdin

        def respond() -> None:
            for line in requests:
                caller, listen = ((host, int(port)) for host, port in (word.split(":") for word in line.decode().split()))
                with contextlib.suppress(BrokenPipeError):
                    responses.write(b"%d\n" % max(0, round(rtt_ms(caller, listen) * 500)))

        # Threads inherit the priority. The second call covers a thread that started during the first.
        prioritize(child.pid)
        if not requests.readline():
            raise Failure(f"the delay proxy exited with {child.wait()}; see {log}")
        responder = threading.Thread(target=respond, daemon=True)
        responder.start()
        try:
            yield prioritize(child.pid)
        finally:
            child.kill()
            responder.join()


def median_rtt_ms(address: Address, server: socket.socket) -> float:
    samples = []
    with socket.create_connection(address) as near, server.accept()[0] as far:
        for _ in range(CALIBRATION_ROUND_TRIPS):
            started = time.perf_counter()
            near.sendall(b"x")
            far.sendall(far.recv(1))
            near.recv(1)
            samples.append((time.perf_counter() - started) * 1000)
    return statistics.median(samples)


def calibrate(binary: Path, rtt_ms: float, log: Path) -> tuple[float, bool]:
    """The ms that the proxy adds to a round trip when it is set to `rtt_ms`, and whether it had real-time priority."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(10)
        listen, target = ("127.0.0.1", free_ports(1)[0]), server.getsockname()
        with running(binary, {listen: target}, lambda *_: rtt_ms, log) as is_real_time:
            return median_rtt_ms(listen, server) - median_rtt_ms(target, server), is_real_time
