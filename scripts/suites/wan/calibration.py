"""Checks that the proxies delay data, new connections and closes as a network does."""

import contextlib
import os
import socket
import statistics
import struct
import time

from cluster import Failure
from lib.stores import PEER_PORT, PROXY_PORT, members_of
from links import Links, caller_by_process

SAMPLES = 5
WAIT_SECONDS_MAX = 10
# What each event takes on a network, in round trips.
ROUND_TRIPS = {
    "an exchange": 1.0, "the first exchange on a new connection": 2.0, "a close": 0.5, "a reset": 0.5, "a call to a closed port": 1.0,
}


def exchange(near: socket.socket, far: socket.socket) -> None:
    """The byte is already on its way from `near`."""
    far.sendall(far.recv(1))
    near.recv(1)


def wait_for_close(near: socket.socket) -> None:
    with contextlib.suppress(ConnectionError):
        near.recv(1)


def sample(host: str) -> dict[str, float]:
    seconds = {}
    with socket.create_server((host, PEER_PORT)) as listener:
        listener.settimeout(WAIT_SECONDS_MAX)
        for ending in ("a close", "a reset"):
            started = time.perf_counter()
            with socket.create_connection((host, PROXY_PORT), WAIT_SECONDS_MAX) as near:
                near.sendall(b"x")
                with listener.accept()[0] as far:
                    far.settimeout(WAIT_SECONDS_MAX)
                    exchange(near, far)
                    connected = time.perf_counter()
                    near.sendall(b"x")
                    exchange(near, far)
                    far.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", ending == "a reset", 0))
                    closed = time.perf_counter()
                wait_for_close(near)
                seconds[ending] = time.perf_counter() - closed
            seconds |= {"the first exchange on a new connection": connected - started, "an exchange": closed - connected}
    started = time.perf_counter()
    with socket.create_connection((host, PROXY_PORT), WAIT_SECONDS_MAX) as near:
        wait_for_close(near)
    return seconds | {"a call to a closed port": time.perf_counter() - started}


def calibrate(rtt_ms: float) -> str:
    """What the events take through a proxy, as a sentence. Fails if one is faster than the network allows."""
    host = members_of([1])[0].host
    with contextlib.closing(Links({("near", "far"): rtt_ms / 2000, ("far", "near"): rtt_ms / 2000})) as links:
        links.serve((host, PROXY_PORT), (host, PEER_PORT), "far", caller_by_process(lambda: {os.getpid(): "near"}))
        try:
            samples = [sample(host) for _ in range(SAMPLES)]
        except TimeoutError as error:
            raise Failure(f"the proxy did not pass on data or a close within {WAIT_SECONDS_MAX} s") from error
    measured = {event: statistics.median(one[event] for one in samples) * 1000 for event in ROUND_TRIPS}
    for event, ms in measured.items():
        if ms < ROUND_TRIPS[event] * rtt_ms:
            raise Failure(f"{event} took {ms:.1f} ms through the proxy; on a network it takes {ROUND_TRIPS[event] * rtt_ms:g} ms")
    return f"Proxies at {rtt_ms:g} ms: " + ", ".join(f"{event} takes {ms:.1f} ms" for event, ms in measured.items()) + "."
