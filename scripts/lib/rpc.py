"""Calls of etcd's gRPC API for asyncio, with the message types that Quorate is built from."""

import contextlib
import functools
import struct
import urllib.parse
from collections.abc import Awaitable, Callable, Iterable
from typing import Any

from cluster import ROOT

from lib import http2, packages
from lib.clients import RequestFailed

DESCRIPTORS = ROOT / "src" / "etcd_proto" / "generated" / "descriptors.bin"
PREFIX = struct.Struct(">BI")
DEADLINE_EXCEEDED, UNAVAILABLE = 4, 14

# A request, by the names of its fields.
Fields = dict[str, Any]
# Awaited after each part of a response, with the size of that part. It makes a reader slow.
Pace = Callable[[int], Awaitable[None]]


class Refused(RequestFailed):
    """The member is overloaded. The request changed nothing."""


class Unavailable(RequestFailed):
    """The member has no leader, or the request's deadline passed there."""


def etcd_error(method: str, code: int, message: str) -> RequestFailed:
    text = f"{method} failed with code {code}: {message}"
    if "too many requests" in message:
        return Refused(text)
    return Unavailable(text) if code in (DEADLINE_EXCEEDED, UNAVAILABLE) or "timed out" in message else RequestFailed(text)


@functools.cache
def descriptor_pool() -> Any:
    pool = packages.grpc_module("google.protobuf.descriptor_pool").DescriptorPool()
    for file in packages.grpc_module("google.protobuf.descriptor_pb2").FileDescriptorSet.FromString(DESCRIPTORS.read_bytes()).file:
        pool.Add(file)
    return pool


@functools.cache
def message_types(method: str) -> tuple[Any, Any]:
    """The classes of the request and the response of a method such as `KV/Put`."""
    found = descriptor_pool().FindMethodByName(f"etcdserverpb.{method.replace('/', '.')}")
    class_of = packages.grpc_module("google.protobuf.message_factory").GetMessageClass
    return class_of(found.input_type), class_of(found.output_type)


class Call:
    """An open call, unary or streaming."""

    def __init__(self, connection: http2.Connection, method: str, metadata: dict[str, str] | None = None, pace: Pace | None = None) -> None:
        self.method, self.pace = method, pace
        self.request_type, self.response_type = message_types(method)
        self.stream = connection.request(f"/etcdserverpb.{method}", {"content-type": "application/grpc", "te": "trailers"} | (metadata or {}))
        self.buffer = bytearray()

    async def send(self, requests: Iterable[Fields], end: bool = False) -> None:
        """One frame for each request, all in one burst, as etcd's Go client sends them."""
        messages = (self.request_type(**fields).SerializeToString() for fields in requests)
        await self.stream.send((PREFIX.pack(0, len(message)) + message for message in messages), end)

    async def receive(self) -> Any:
        """The next response. Raises if the call ends instead."""
        buffer = self.buffer
        while len(buffer) < PREFIX.size or len(buffer) < (end := PREFIX.size + PREFIX.unpack_from(buffer)[1]):
            if not (data := await self.stream.read()):
                raise self.status() or RequestFailed(f"gRPC {self.method} ended without a response")
            buffer += data
            if self.pace:
                await self.pace(len(data))
        message = self.response_type.FromString(bytes(buffer[PREFIX.size : end]))
        del buffer[:end]
        return message

    def status(self) -> RequestFailed | None:
        """The error of a call that has ended."""
        headers = self.stream.headers
        if headers.get("grpc-status") == "0":
            return None
        return etcd_error(f"gRPC {self.method}", int(headers.get("grpc-status", -1)), urllib.parse.unquote(headers.get("grpc-message", "")))

    def close(self) -> None:
        self.stream.close()


async def unary(connection: http2.Connection, method: str, fields: Fields, metadata: dict[str, str] | None = None, pace: Pace | None = None) -> Any:
    with contextlib.closing(Call(connection, method, metadata, pace)) as call:
        await call.send([fields], end=True)
        response = await call.receive()
        if call.buffer or await call.stream.read():
            raise RequestFailed(f"gRPC {method} returned more than one response")
        if error := call.status():
            raise error
        return response
