"""Clients with one connection and one request at a time, over HTTP and gRPC."""

import base64
import http.client
import json
import socket
import struct
from typing import Any, Protocol

Address = tuple[str, int]
KEY = "wan/probe"
TIMEOUT_SECONDS = 10.0

# HTTP/2 (RFC 9113).
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
DATA, HEADERS, RST_STREAM, SETTINGS, PING, GOAWAY, WINDOW_UPDATE = 0, 1, 3, 4, 6, 7, 8
END_STREAM, ACK, END_HEADERS = 1, 1, 4


class RequestFailed(Exception):
    """The member responded, but not with success."""


# Everything that a request to a member can raise.
ERRORS = (RequestFailed, OSError, http.client.HTTPException)


class Client(Protocol):
    def put(self, value: bytes) -> None: ...

    def get(self) -> bytes:
        """A linearizable read. The result ends with the value."""

    def close(self) -> None: ...


class Http:
    """Quorate's own HTTP API."""

    def __init__(self, address: Address, timeout: float = TIMEOUT_SECONDS) -> None:
        self.connection = http.client.HTTPConnection(*address, timeout=timeout)

    def request(self, method: str, path: str, body: bytes | None = None) -> bytes:
        self.connection.request(method, path, body)
        response = self.connection.getresponse()
        content = response.read()
        if response.status not in (200, 201):
            raise RequestFailed(f"{method} {path} returned {response.status}: {content[:300].decode(errors='replace')}")
        return content

    def put(self, value: bytes) -> None:
        self.request("PUT", f"/v1/kv/{KEY}", value)

    def get(self) -> bytes:
        return self.request("GET", f"/v1/kv/{KEY}")

    def close(self) -> None:
        self.connection.close()


class Gateway(Http):
    """etcd's JSON gateway, which both stores serve."""

    def call(self, path: str, message: dict[str, Any]) -> Any:
        return json.loads(self.request("POST", f"/v3/{path}", json.dumps(message).encode()))

    def put(self, value: bytes) -> None:
        self.call("kv/put", {"key": base64.b64encode(KEY.encode()).decode(), "value": base64.b64encode(value).decode()})

    def get(self) -> bytes:
        found = self.call("kv/range", {"key": base64.b64encode(KEY.encode()).decode()}).get("kvs")
        return base64.b64decode(found[0]["value"]) if found else b""


def sized(content: bytes) -> bytes:
    """A string with its length, as both HPACK and protobuf encode one of less than 127 bytes."""
    if len(content) >= 127:
        raise ValueError(f"{len(content)} bytes do not fit a length of one byte")
    return bytes([len(content)]) + content


class Grpc:
    """etcd's Put and Range, with just enough HTTP/2 that the script needs no package.

    Response headers are not decoded: a unary call that fails has no message, so a message means success.
    """

    def __init__(self, address: Address) -> None:
        self.authority = "{}:{}".format(*address)
        self.socket = socket.create_connection(address, TIMEOUT_SECONDS)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.reader = self.socket.makefile("rb")
        self.stream = -1
        # A window that no run uses up.
        self.socket.sendall(PREFACE + frame(SETTINGS, 0, 0, b"") + frame(WINDOW_UPDATE, 0, 0, struct.pack(">I", 1 << 30)))

    def call(self, method: str, message: bytes) -> bytes:
        self.stream += 2
        headers = {":method": "POST", ":scheme": "http", ":path": f"/etcdserverpb.KV/{method}", ":authority": self.authority}
        headers |= {"content-type": "application/grpc", "te": "trailers"}
        block = b"".join(b"\0" + sized(name.encode()) + sized(value.encode()) for name, value in headers.items())
        body = struct.pack(">BI", 0, len(message)) + message
        self.socket.sendall(frame(HEADERS, END_HEADERS, self.stream, block) + frame(DATA, END_STREAM, self.stream, body))
        response = b""
        while True:
            kind, flags, stream, payload = self.next_frame()
            if kind in (SETTINGS, PING) and not flags & ACK:
                self.socket.sendall(frame(kind, ACK, 0, payload if kind == PING else b""))
            elif kind == GOAWAY or (kind == RST_STREAM and stream == self.stream):
                raise RequestFailed(f"gRPC {method} was aborted by the server")
            elif kind == DATA and stream == self.stream:
                response += payload
            elif kind == HEADERS and stream == self.stream and flags & END_STREAM:
                if not response:
                    raise RequestFailed(f"gRPC {method} returned an error")
                return response[5:]

    def next_frame(self) -> tuple[int, int, int, bytes]:
        head = self.reader.read(9)
        if len(head) < 9:
            raise ConnectionError("the server closed the gRPC connection")
        return head[3], head[4], int.from_bytes(head[5:], "big"), self.reader.read(int.from_bytes(head[:3], "big"))

    def put(self, value: bytes) -> None:
        self.call("Put", b"\x0a" + sized(KEY.encode()) + b"\x12" + sized(value))

    def get(self) -> bytes:
        # The field after the value is `count: 1`.
        return self.call("Range", b"\x0a" + sized(KEY.encode())).removesuffix(b"\x20\x01")

    def close(self) -> None:
        self.reader.close()
        self.socket.close()


def frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    return len(payload).to_bytes(3, "big") + struct.pack(">BBI", kind, flags, stream) + payload
