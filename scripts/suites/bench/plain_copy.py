"""The rate of a plain TCP copy, which no transfer over the same link can exceed."""

import socket
import threading
import time
from pathlib import Path

from cluster import free_ports

from suites.bench import delay_proxy

CHUNK_BYTES = 1 << 20
PROXY_COPY_CHUNKS = 256
TIMEOUT_SECONDS = 30


def receive_mib_per_second(server: socket.socket) -> float:
    """Reads one connection to its end. The time starts with the first bytes."""
    server.settimeout(TIMEOUT_SECONDS)
    buffer, received = bytearray(CHUNK_BYTES), 0
    with server.accept()[0] as connection:
        connection.settimeout(TIMEOUT_SECONDS)
        connection.recv_into(buffer)
        started = time.monotonic()
        while length := connection.recv_into(buffer):
            received += length
        return received / (time.monotonic() - started) / (1 << 20)


def proxy_mib_per_second(proxy: Path, rtt_ms: float, log: Path) -> float:
    """Shows whether the delay proxy limits a transfer."""
    listen = ("127.0.0.1", free_ports(1)[0])

    def send() -> None:
        chunk = bytes(CHUNK_BYTES)
        with socket.create_connection(listen, TIMEOUT_SECONDS) as connection:
            for _ in range(PROXY_COPY_CHUNKS):
                connection.sendall(chunk)

    with socket.create_server(("127.0.0.1", 0)) as server, delay_proxy.running(proxy, {listen: server.getsockname()}, lambda *_: rtt_ms, log):
        threading.Thread(target=send, daemon=True).start()
        return receive_mib_per_second(server)
