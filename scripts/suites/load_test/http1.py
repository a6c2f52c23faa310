"""An HTTP/1.1 client for asyncio that reads a response only as fast as its caller does."""

import asyncio
import socket

from lib.clients import Address
from lib.rpc import Pace

READ_BYTES = 256 << 10
# Fixed, because on loopback the kernel would otherwise buffer megabytes for a slow reader.
RECEIVE_BUFFER_BYTES = 128 << 10

Connection = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class Response:
    """A response whose headers have arrived."""

    def __init__(self, pool: "Pool", connection: Connection, head: bytes, pace: Pace | None) -> None:
        self.pool, self.connection, self.pace = pool, connection, pace
        first, *lines = head.decode().lower().strip().split("\r\n")
        self.status = int(first.split()[1])
        self.headers = {name: value.strip() for name, _, value in (line.partition(":") for line in lines)}
        self.is_chunked = self.headers.get("transfer-encoding") == "chunked"
        # The unread bytes of the body, or of the current chunk.
        self.left = int(self.headers.get("content-length", 0))
        self.has_ended = False
        self.buffer = bytearray()

    async def read(self) -> bytes:
        """The next part of the body, or nothing at its end."""
        reader = self.connection[0]
        try:
            if self.is_chunked and not self.left and not self.has_ended:
                self.left = int(await reader.readuntil(b"\r\n"), 16)
                if not self.left:
                    await reader.readexactly(2)
            if not self.left:
                self.has_ended = True
                return b""
            if not (data := await reader.read(min(self.left, READ_BYTES))):
                raise EOFError
            self.left -= len(data)
            if self.is_chunked and not self.left:
                await reader.readexactly(2)
        except EOFError as error:
            raise ConnectionError("the server closed the HTTP connection within a response") from error
        if self.pace:
            await self.pace(len(data))
        return data

    async def read_all(self) -> bytes:
        parts = []
        while data := await self.read():
            parts.append(data)
        return b"".join(parts)

    async def read_line(self) -> bytes:
        """The next line of a stream that should not end."""
        searched = 0
        while (end := self.buffer.find(b"\n", searched)) < 0:
            searched = len(self.buffer)
            if not (data := await self.read()):
                raise ConnectionError("the server ended the stream")
            self.buffer += data
        line = bytes(self.buffer[:end])
        del self.buffer[: end + 1]
        return line

    def close(self) -> None:
        if self.has_ended and self.headers.get("connection") != "close":
            self.pool.idle.append(self.connection)
        else:
            self.connection[1].transport.abort()


class Pool:
    """The connections to one member."""

    def __init__(self, address: Address) -> None:
        self.address = address
        self.idle: list[Connection] = []

    async def connection(self) -> Connection:
        while self.idle:
            reader, writer = self.idle.pop()
            if not reader.at_eof() and not writer.is_closing():
                return reader, writer
            writer.close()
        reader, writer = await asyncio.open_connection(*self.address)
        writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RECEIVE_BUFFER_BYTES)
        return reader, writer

    async def request(self, method: str, path: str, headers: dict[str, str], body: bytes = b"", pace: Pace | None = None) -> Response:
        reader, writer = await self.connection()
        fields = {"Host": "{}:{}".format(*self.address), "Content-Length": str(len(body))} | headers
        lines = [f"{method} {path} HTTP/1.1", *(f"{name}: {value}" for name, value in fields.items()), "", ""]
        try:
            writer.write("\r\n".join(lines).encode() + body)
            return Response(self, (reader, writer), await reader.readuntil(b"\r\n\r\n"), pace)
        except BaseException as error:
            writer.transport.abort()
            if isinstance(error, EOFError):
                raise ConnectionError("the server closed the HTTP connection without a response") from error
            raise

    def close(self) -> None:
        while self.idle:
            self.idle.pop()[1].close()
