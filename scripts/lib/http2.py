"""An HTTP/2 client for asyncio that lets its caller decide how frames are sent and how fast they are read.

gRPC libraries merge small messages into one frame and read ahead, which hides the loads that matter here.
"""

import asyncio
import collections
import struct
from collections.abc import Iterable

from lib import packages
from lib.clients import (
    ACK,
    DATA,
    END_HEADERS,
    END_STREAM,
    GOAWAY,
    HEADERS,
    PING,
    PREFACE,
    RST_STREAM,
    SETTINGS,
    WINDOW_UPDATE,
    Address,
    frame,
)

# RFC 9113
INITIAL_WINDOW_SIZE, MAX_FRAME_SIZE = 4, 5
DEFAULT_WINDOW_BYTES, DEFAULT_FRAME_BYTES = 65_535, 16_384
CANCEL = 8
FRAME_HEAD_BYTES = 9

# What the server can send on a stream before the caller reads it. The connection's window never runs out.
STREAM_WINDOW_BYTES, CONNECTION_WINDOW_BYTES = 256 << 10, 1 << 30


def window_update(stream: int, size: int) -> bytes:
    return frame(WINDOW_UPDATE, 0, stream, struct.pack(">I", size))


class Stream:
    """One request and its response."""

    def __init__(self, connection: "Connection", number: int) -> None:
        self.connection, self.number = connection, number
        # The response's headers and trailers.
        self.headers: dict[str, str] = {}
        self.chunks: collections.deque[bytes] = collections.deque()
        self.received = asyncio.Event()
        self.has_ended, self.error = False, ""
        self.window, self.unacknowledged = connection.initial_window, 0

    async def send(self, payloads: Iterable[bytes], end: bool = False) -> None:
        """Sends each payload in frames of its own, and all in one write as far as flow control allows."""
        connection = self.connection
        pending = collections.deque(memoryview(payload) for payload in payloads)
        while pending and not self.has_ended:
            size = min(len(pending[0]), self.window, connection.window, connection.frame_bytes)
            if size <= 0:
                connection.window_opened.clear()
                await connection.window_opened.wait()
                continue
            payload = pending.popleft()
            if size < len(payload):
                pending.appendleft(payload[size:])
            self.window -= size
            connection.window -= size
            connection.write(frame(DATA, END_STREAM if end and not pending else 0, self.number, bytes(payload[:size])))

    async def read(self) -> bytes:
        """The next part of the body, or nothing at its end. Only this opens the stream's window again."""
        while not self.chunks and not self.has_ended:
            self.received.clear()
            await self.received.wait()
        if not self.chunks and self.error:
            raise ConnectionError(self.error)
        data = b"".join(self.chunks)
        self.chunks.clear()
        self.unacknowledged += len(data)
        if self.unacknowledged >= STREAM_WINDOW_BYTES // 4 and not self.has_ended:
            self.connection.write(window_update(self.number, self.unacknowledged))
            self.unacknowledged = 0
        return data

    def end(self, error: str = "") -> None:
        self.has_ended, self.error = True, error
        del self.connection.streams[self.number]
        self.received.set()
        self.connection.window_opened.set()

    def close(self) -> None:
        if not self.has_ended:
            self.connection.write(frame(RST_STREAM, 0, self.number, struct.pack(">I", CANCEL)))
            self.end("the client canceled the stream")


class Connection(asyncio.Protocol):
    """A plaintext connection. The frames of one turn of the event loop leave in one write."""

    def __init__(self, authority: str) -> None:
        hpack = packages.grpc_module("hpack")
        self.authority, self.encoder, self.decoder = authority, hpack.Encoder(), hpack.Decoder()
        self.streams: dict[int, Stream] = {}
        self.last_stream = -1
        self.incoming = bytearray()
        self.outgoing: list[bytes] = []
        self.window = self.initial_window = DEFAULT_WINDOW_BYTES
        self.frame_bytes, self.unacknowledged = DEFAULT_FRAME_BYTES, 0
        self.window_opened = asyncio.Event()
        # Why no stream can be opened any more.
        self.error = ""

    @classmethod
    async def open(cls, address: Address) -> "Connection":
        return (await asyncio.get_running_loop().create_connection(lambda: cls("{}:{}".format(*address)), *address))[1]

    def request(self, path: str, headers: dict[str, str]) -> Stream:
        """Starts a POST request."""
        if self.error:
            raise ConnectionError(self.error)
        self.last_stream += 2
        stream = self.streams[self.last_stream] = Stream(self, self.last_stream)
        fields = {":method": "POST", ":scheme": "http", ":path": path, ":authority": self.authority} | headers
        self.write(frame(HEADERS, END_HEADERS, stream.number, self.encoder.encode(list(fields.items()), huffman=False)))
        return stream

    def write(self, data: bytes) -> None:
        if not self.outgoing:
            asyncio.get_running_loop().call_soon(self.flush)
        self.outgoing.append(data)

    def flush(self) -> None:
        if not self.transport.is_closing():
            self.transport.write(b"".join(self.outgoing))
        self.outgoing.clear()

    def close(self) -> None:
        self.transport.abort()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self.transport = transport
        settings = struct.pack(">HIHI", INITIAL_WINDOW_SIZE, STREAM_WINDOW_BYTES, MAX_FRAME_SIZE, STREAM_WINDOW_BYTES)
        self.write(PREFACE + frame(SETTINGS, 0, 0, settings) + window_update(0, CONNECTION_WINDOW_BYTES))

    def connection_lost(self, exc: Exception | None) -> None:
        self.error = self.error or f"the HTTP/2 connection was closed{f' ({exc})' if exc else ''}"
        for stream in list(self.streams.values()):
            stream.end(self.error)

    def data_received(self, data: bytes) -> None:
        buffer, start = self.incoming, 0
        buffer += data
        while len(buffer) - start >= FRAME_HEAD_BYTES:
            length_and_kind, flags, number = struct.unpack_from(">IBI", buffer, start)
            end = start + FRAME_HEAD_BYTES + (length_and_kind >> 8)
            if end > len(buffer):
                break
            self.frame_received(length_and_kind & 0xFF, flags, number, bytes(buffer[start + FRAME_HEAD_BYTES : end]))
            start = end
        del buffer[:start]

    def frame_received(self, kind: int, flags: int, number: int, payload: bytes) -> None:
        """Neither store pads frames, or sends headers that need a second frame."""
        stream = self.streams.get(number)
        if kind == DATA:
            self.unacknowledged += len(payload)
            if self.unacknowledged >= CONNECTION_WINDOW_BYTES // 2:
                self.write(window_update(0, self.unacknowledged))
                self.unacknowledged = 0
            if stream and payload:
                stream.chunks.append(payload)
                stream.received.set()
        elif kind == HEADERS:
            # Also for a canceled stream, because the decoder has state.
            fields = self.decoder.decode(payload)
            if stream:
                stream.headers.update(fields)
        elif kind == RST_STREAM and stream:
            stream.end(f"the server reset the stream with error {int.from_bytes(payload)}")
        elif kind == WINDOW_UPDATE:
            if stream:
                stream.window += int.from_bytes(payload)
            elif number == 0:
                self.window += int.from_bytes(payload)
            self.window_opened.set()
        elif kind == SETTINGS and not flags & ACK:
            self.apply_settings(dict(struct.iter_unpack(">HI", payload)))
        elif kind == PING and not flags & ACK:
            self.write(frame(PING, ACK, 0, payload))
        elif kind == GOAWAY:
            self.error = f"the server sent GOAWAY with error {int.from_bytes(payload[4:8])} {payload[8:].decode(errors='replace')}".strip()
        if stream and kind in (DATA, HEADERS) and flags & END_STREAM:
            stream.end()

    def apply_settings(self, settings: dict[int, int]) -> None:
        growth = settings.get(INITIAL_WINDOW_SIZE, self.initial_window) - self.initial_window
        self.initial_window += growth
        for stream in self.streams.values():
            stream.window += growth
        self.frame_bytes = settings.get(MAX_FRAME_SIZE, self.frame_bytes)
        self.write(frame(SETTINGS, ACK, 0, b""))
        self.window_opened.set()
