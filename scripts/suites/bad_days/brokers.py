"""Stand-ins for a NATS server with one stream, and for a Kafka broker with one partition."""

import abc
import contextlib
import json
import socket
import struct
import threading
from typing import BinaryIO

TOPIC = "changes"
PRODUCE, METADATA, API_VERSIONS = 0, 3, 18


class Broker(abc.ABC):
    """Serves until the process exits, and keeps the bytes of all that is published."""

    scheme: str
    port: int

    def __init__(self, name: str) -> None:
        self.name = name
        self.url = f"{self.scheme}://{name}:{self.port}/{TOPIC}"
        self.published = b""
        self.connections: list[socket.socket] = []
        self.listener = socket.create_server(("0.0.0.0", self.port))
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self) -> None:
        while True:
            connection, _ = self.listener.accept()
            self.connections.append(connection)
            threading.Thread(target=self.serve_until_closed, args=(connection,), daemon=True).start()

    def serve_until_closed(self, connection: socket.socket) -> None:
        with contextlib.suppress(OSError), connection, connection.makefile("rb") as reader:
            self.serve(reader, connection)

    def close_connections(self) -> None:
        while self.connections:
            with contextlib.suppress(OSError):
                self.connections.pop().shutdown(socket.SHUT_RDWR)

    @abc.abstractmethod
    def serve(self, reader: BinaryIO, connection: socket.socket) -> None: ...


class Nats(Broker):
    scheme, port = "nats", 4222

    def serve(self, reader: BinaryIO, connection: socket.socket) -> None:
        info = {"server_id": "stand-in", "version": "2.10.0", "headers": True, "max_payload": 1 << 20}
        connection.sendall(f"INFO {json.dumps(info)}\r\n".encode())
        subscription, reply = "", json.dumps({"stream": TOPIC, "seq": 1})
        for line in reader:
            match line.decode().split():
                case ["PING"]:
                    connection.sendall(b"PONG\r\n")
                case ["SUB", *_, number]:
                    subscription = number
                case ["HPUB", _, reply_to, _, size]:
                    self.published += reader.read(int(size) + 2)
                    connection.sendall(f"MSG {reply_to} {subscription} {len(reply)}\r\n{reply}\r\n".encode())


def kafka_string(text: str) -> bytes:
    return struct.pack("!h", len(text)) + text.encode()


class Kafka(Broker):
    """Speaks ApiVersions v3, Metadata v1 and Produce v3."""

    scheme, port = "kafka", 9092

    def serve(self, reader: BinaryIO, connection: socket.socket) -> None:
        while size := reader.read(4):
            request = reader.read(int.from_bytes(size, "big"))
            api, _, correlation_id = struct.unpack_from("!hhi", request)
            if api == PRODUCE:
                self.published += request
            response = struct.pack("!i", correlation_id) + self.response_to(api)
            connection.sendall(struct.pack("!i", len(response)) + response)

    def response_to(self, api: int) -> bytes:
        if api == API_VERSIONS:
            versions = (struct.pack("!hhhx", key, version, version) for key, version in ((PRODUCE, 3), (METADATA, 1), (API_VERSIONS, 3)))
            return struct.pack("!hB", 0, 4) + b"".join(versions) + bytes(5)
        if api == METADATA:
            # Broker 0 is the controller, and the leader and only replica of partition 0.
            broker = struct.pack("!ii", 1, 0) + kafka_string(self.name) + struct.pack("!ih", self.port, -1)
            partition = struct.pack("!h6i", 0, 0, 0, 1, 0, 1, 0)
            return broker + struct.pack("!iih", 0, 1, 0) + kafka_string(TOPIC) + struct.pack("!xi", 1) + partition
        # No error, and zeros for the offset, the append time and the throttle time.
        return struct.pack("!i", 1) + kafka_string(TOPIC) + struct.pack("!iih", 1, 0, 0) + bytes(20)
