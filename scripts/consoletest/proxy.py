"""A loopback proxy that removes `Origin`, for --assets with a program that still rejects its own origin."""

import contextlib
import socket
import threading


def pipe(source: socket.socket, sink: socket.socket) -> None:
    with contextlib.suppress(OSError):
        while data := source.recv(65536):
            sink.sendall(data)
    for end in (source, sink):
        with contextlib.suppress(OSError):
            end.shutdown(socket.SHUT_RDWR)


def relay(client: socket.socket, target: int) -> None:
    with contextlib.suppress(OSError), client, socket.create_connection(("127.0.0.1", target)) as node:
        received = b""
        while b"\r\n\r\n" not in received:
            if not (data := client.recv(65536)):
                return
            received += data
        head, _, body = received.partition(b"\r\n\r\n")
        lines = [line for line in head.split(b"\r\n") if not line.lower().startswith((b"origin:", b"connection:"))]
        node.sendall(b"\r\n".join([*lines, b"Connection: close", b"", body]))
        threading.Thread(target=pipe, args=(client, node), daemon=True).start()
        pipe(node, client)


def start(port: int, target: int) -> None:
    listener = socket.create_server(("127.0.0.1", port))

    def accept() -> None:
        while True:
            threading.Thread(target=relay, args=(listener.accept()[0], target), daemon=True).start()

    threading.Thread(target=accept, daemon=True).start()
