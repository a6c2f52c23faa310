"""Clients of one member over HTTP, gRPC and the JSON gateway, with one interface."""

import abc
import asyncio
import base64
import contextlib
import json
import urllib.parse
from collections.abc import AsyncGenerator, Sequence
from typing import Any

from lib import http2, rpc
from lib.clients import Address, RequestFailed
from lib.rpc import Fields, Pace, Refused, Unavailable

from suites.load_test import http1
from suites.load_test.requests import (
    ETCD_LIMITS,
    HTTP_LIMITS,
    PAGE_RECORDS_MAX,
    Delete,
    Event,
    Keys,
    Limits,
    Operation,
    Put,
    Record,
    Reply,
    Result,
    Watch,
)

# Each message of a watch stream: the index of the watch, and its events. No events means that the watch was created.
WatchMessages = AsyncGenerator[tuple[int, list[Event]], None]


class Api(abc.ABC):
    name: str
    limits: Limits

    def __init__(self, address: Address, token: str, deadline_seconds: int) -> None:
        self.address, self.token, self.deadline_seconds = address, token, deadline_seconds
        self.pool = http1.Pool(address)

    @abc.abstractmethod
    async def run(self, operation: Operation, pace: Pace | None = None) -> Reply: ...

    @abc.abstractmethod
    async def txn(self, operations: Sequence[Operation], pace: Pace | None = None) -> Reply: ...

    @abc.abstractmethod
    def watch(self, watches: Sequence[Watch], pace: Pace | None = None) -> WatchMessages:
        """Opens one stream. Only gRPC takes several watches."""

    @abc.abstractmethod
    async def grant(self, ttl: int) -> int: ...

    @abc.abstractmethod
    async def keep_alive(self, lease: int) -> bool:
        """Whether the lease still exists."""

    @abc.abstractmethod
    async def revoke(self, lease: int) -> None: ...

    def close(self) -> None:
        self.pool.close()


class NotFound(RequestFailed):
    """Status 404."""


class Http(Api):
    name, limits = "HTTP", HTTP_LIMITS
    idempotency_key = ""

    async def open(self, method: str, path: str, body: bytes = b"", pace: Pace | None = None, accept: str = "application/json") -> http1.Response:
        headers = {"Accept": accept, "Quorate-Timeout": f"{self.deadline_seconds}s"}
        headers |= {"Authorization": f"Bearer {self.token}"} if self.token else {}
        headers |= {"Idempotency-Key": self.idempotency_key} if self.idempotency_key else {}
        response = await self.pool.request(method, path, headers, body)
        if response.status < 300:
            response.pace = pace
            return response
        with contextlib.closing(response):
            text = f"HTTP {method} {path[:60]} returned {response.status}: {(await response.read_all())[:400].decode(errors='replace')}"
        raise {404: NotFound, 429: Refused, 503: Unavailable, 504: Unavailable}.get(response.status, RequestFailed)(text)

    async def call(self, method: str, path: str, body: Fields | bytes = b"", pace: Pace | None = None) -> Any:
        content = body if isinstance(body, bytes) else json.dumps(body, default=bytes.decode).encode()
        with contextlib.closing(await self.open(method, path, content, pace)) as response:
            return json.loads(await response.read_all() or "{}")

    @staticmethod
    def selector(keys: Keys) -> Fields:
        return {"start": keys.start, "end": keys.end} if keys.end else {"key": keys.start}

    @staticmethod
    def record(fields: Fields) -> Record:
        return Record(fields["key"].encode(), fields["value"].encode(), fields["mod_revision"])

    async def run(self, operation: Operation, pace: Pace | None = None) -> Reply:
        if isinstance(operation, Put):
            path = f"/v1/kv/{operation.key.decode()}" + (f"?lease={operation.lease}" if operation.lease else "")
            return Reply((await self.call("PUT", path, operation.value))["mod_revision"], [None])
        keys = operation.keys
        path = f"/v1/kv?{urllib.parse.urlencode(self.selector(keys))}" if keys.end else f"/v1/kv/{keys.start.decode()}?"
        if isinstance(operation, Delete):
            reply = await self.call("DELETE", path)
            return Reply(reply["revision"], [reply["deleted"]])
        path += f"&revision={operation.revision}" if operation.revision else ""
        if not keys.end:
            try:
                return Reply(0, [[self.record(await self.call("GET", path, pace=pace))]])
            except NotFound:
                return Reply(0, [[]])
        if operation.count_only:
            return Reply(0, [(await self.call("GET", f"{path}&count_only=true"))["count"]])
        if operation.limit:
            return Reply(0, [await self.pages(path, operation.limit, pace)])
        with contextlib.closing(await self.open("GET", path, pace=pace, accept="application/x-ndjson")) as response:
            return Reply(0, [[self.record(json.loads(line)) for line in (await response.read_all()).splitlines()]])

    async def pages(self, path: str, limit: int, pace: Pace | None) -> list[Record]:
        records: list[Record] = []
        cursor = ""
        while len(records) < limit:
            page = await self.call("GET", f"{path}&limit={limit - len(records)}{cursor}", pace=pace)
            records += map(self.record, page["items"])
            if not page.get("next_cursor"):
                break
            cursor = f"&cursor={urllib.parse.quote(page['next_cursor'])}"
        return records

    def encode(self, operation: Operation) -> Fields:
        if isinstance(operation, Put):
            return {"put": {name: value for name, value in operation._asdict().items() if name != "lease" or value}}
        if isinstance(operation, Delete):
            return {"delete": self.selector(operation.keys)}
        # Without a limit, a get returns 1,000 records.
        if operation.keys.end and not operation.count_only:
            operation = operation._replace(limit=operation.limit or PAGE_RECORDS_MAX)
        return {"get": self.selector(operation.keys) | {name: value for name, value in operation._asdict().items() if name != "keys" and value}}

    def decode(self, operation: Operation, response: Fields) -> Result:
        if isinstance(operation, Put):
            return None
        if isinstance(operation, Delete):
            return int(response["delete"]["deleted"])
        return int(response["get"]["count"]) if operation.count_only else [self.record(item) for item in response["get"]["items"]]

    async def txn(self, operations: Sequence[Operation], pace: Pace | None = None) -> Reply:
        reply = await self.call("POST", "/v1/txn", {"success": [self.encode(operation) for operation in operations]}, pace)
        return Reply(reply["revision"], [self.decode(*pair) for pair in zip(operations, reply["responses"])])

    def event(self, fields: Fields) -> Event:
        value = fields["value"].encode() if fields["type"] == "put" else None
        return Event(fields["key"].encode(), value, fields["mod_revision"], self.record(fields["prev"]) if "prev" in fields else None)

    async def watch(self, watches: Sequence[Watch], pace: Pace | None = None) -> WatchMessages:
        (watch,) = watches
        query = self.selector(watch.keys) | {"prev": str(watch.previous).lower()} | ({"from_revision": watch.revision} if watch.revision else {})
        path = f"/v1/watch?{urllib.parse.urlencode(query)}"
        with contextlib.closing(await self.open("GET", path, pace=pace, accept="application/x-ndjson")) as response:
            yield 0, []
            while True:
                message = json.loads(await response.read_line())
                if message["event"] == "changes":
                    yield 0, [self.event(fields) for fields in message["events"]]
                elif message["event"] != "progress":
                    raise RequestFailed(f"an HTTP watch ended: {message}")

    async def grant(self, ttl: int) -> int:
        return int((await self.call("POST", "/v1/leases", {"ttl_seconds": ttl}))["id"])

    async def keep_alive(self, lease: int) -> bool:
        try:
            await self.call("POST", f"/v1/leases/{lease}/keepalive")
        except NotFound:
            return False
        return True

    async def revoke(self, lease: int) -> None:
        await self.call("DELETE", f"/v1/leases/{lease}")


class Etcd(Api):
    """What gRPC and the gateway share. Responses have the attributes of etcd's protobuf messages."""

    limits = ETCD_LIMITS

    @abc.abstractmethod
    async def call(self, method: str, request: Fields, pace: Pace | None = None) -> Any: ...

    @abc.abstractmethod
    def stream(self, method: str, requests: Sequence[Fields], pace: Pace | None = None) -> AsyncGenerator[Any, None]:
        """Sends all requests in one burst, and yields the responses."""

    @staticmethod
    def records(kvs: Any) -> list[Record]:
        return [Record(kv.key, kv.value, kv.mod_revision) for kv in kvs]

    @staticmethod
    def encode(operation: Operation) -> tuple[str, str, Fields]:
        """The method, its name within a transaction, and the request."""
        if isinstance(operation, Put):
            return "KV/Put", "put", operation._asdict()
        fields = operation._asdict() | {"key": operation.keys.start, "range_end": operation.keys.end}
        del fields["keys"]
        return ("KV/DeleteRange", "delete_range", fields) if isinstance(operation, Delete) else ("KV/Range", "range", fields)

    def decode(self, operation: Operation, response: Any) -> Result:
        if isinstance(operation, Put):
            return None
        if isinstance(operation, Delete):
            return int(response.deleted)
        return int(response.count) if operation.count_only else self.records(response.kvs)

    async def run(self, operation: Operation, pace: Pace | None = None) -> Reply:
        method, _, fields = self.encode(operation)
        response = await self.call(method, fields, pace)
        return Reply(response.header.revision, [self.decode(operation, response)])

    async def txn(self, operations: Sequence[Operation], pace: Pace | None = None) -> Reply:
        encoded = [self.encode(operation)[1:] for operation in operations]
        reply = await self.call("KV/Txn", {"success": [{f"request_{name}": fields} for name, fields in encoded]}, pace)
        responses = (getattr(response, f"response_{name}") for (name, _), response in zip(encoded, reply.responses))
        return Reply(reply.header.revision, [self.decode(*pair) for pair in zip(operations, responses)])

    @staticmethod
    def event(event: Any) -> Event:
        kv, previous = event.kv, event.prev_kv
        record = Record(previous.key, previous.value, previous.mod_revision) if previous.mod_revision else None
        return Event(kv.key, None if event.type else kv.value, kv.mod_revision, record)

    async def watch(self, watches: Sequence[Watch], pace: Pace | None = None) -> WatchMessages:
        # Watch id 0 asks the server to choose one.
        requests = [
            {"create_request": {"watch_id": number, "key": keys.start, "range_end": keys.end, "start_revision": revision, "prev_kv": previous}}
            for number, (keys, revision, previous) in enumerate(watches, 1)
        ]
        async with contextlib.aclosing(self.stream("Watch/Watch", requests, pace)) as responses:
            async for response in responses:
                if response.canceled:
                    raise RequestFailed(f"a watch over {self.name} was canceled: {response.cancel_reason or 'compacted'}")
                if (events := [self.event(event) for event in response.events]) or response.created:
                    yield response.watch_id - 1, events

    async def grant(self, ttl: int) -> int:
        return int((await self.call("Lease/LeaseGrant", {"TTL": ttl})).ID)

    async def keep_alive(self, lease: int) -> bool:
        async with contextlib.aclosing(self.stream("Lease/LeaseKeepAlive", [{"ID": lease}])) as responses:
            return bool((await anext(responses)).TTL > 0)

    async def revoke(self, lease: int) -> None:
        await self.call("Lease/LeaseRevoke", {"ID": lease})


class Grpc(Etcd):
    """All calls share one connection. It is not opened again, so that its loss is noticed."""

    name = "gRPC"
    opening: "asyncio.Task[http2.Connection] | None" = None

    async def connection(self) -> http2.Connection:
        self.opening = self.opening or asyncio.create_task(http2.Connection.open(self.address))
        return await asyncio.shield(self.opening)

    def metadata(self) -> dict[str, str]:
        return {"token": self.token} if self.token else {}

    async def call(self, method: str, request: Fields, pace: Pace | None = None) -> Any:
        return await rpc.unary(await self.connection(), method, request, self.metadata() | {"grpc-timeout": f"{self.deadline_seconds}S"}, pace)

    async def stream(self, method: str, requests: Sequence[Fields], pace: Pace | None = None) -> AsyncGenerator[Any, None]:
        with contextlib.closing(rpc.Call(await self.connection(), method, self.metadata(), pace)) as call:
            # A server may stop reading requests until its responses are read.
            sending = asyncio.create_task(call.send(requests))
            try:
                while True:
                    yield await call.receive()
            finally:
                sending.cancel()

    def close(self) -> None:
        if self.opening and self.opening.done() and not self.opening.cancelled() and not self.opening.exception():
            self.opening.result().close()


class JsonMessage:
    """A response of the gateway, read like the protobuf message. The gateway omits defaults, and quotes 64-bit numbers."""

    def __init__(self, fields: Fields) -> None:
        self.fields = fields

    def __getattr__(self, name: str) -> Any:
        value = self.fields.get(name)
        if name in ("key", "value"):
            return base64.b64decode(value or "")
        if name in ("kvs", "events", "responses"):
            return map(JsonMessage, value or ())
        if name in ("header", "kv", "prev_kv") or name.startswith("response_"):
            return JsonMessage(value or {})
        if name == "type":
            return value == "DELETE"
        return value if name == "cancel_reason" else int(value or 0)


GATEWAY_PATHS = {
    "KV/Put": "kv/put", "KV/Range": "kv/range", "KV/DeleteRange": "kv/deleterange", "KV/Txn": "kv/txn", "Watch/Watch": "watch",
    "Lease/LeaseGrant": "lease/grant", "Lease/LeaseKeepAlive": "lease/keepalive", "Lease/LeaseRevoke": "lease/revoke",
}


class Gateway(Etcd):
    name = "the gateway"

    @staticmethod
    def records(kvs: Any) -> list[Record]:
        # Several times faster than by attributes, which counts for 400,000 records.
        decode = base64.b64decode
        return [Record(decode(kv.fields["key"]), decode(kv.fields.get("value", "")), int(kv.fields["mod_revision"])) for kv in kvs]

    async def open(self, method: str, request: Fields, headers: dict[str, str], pace: Pace | None) -> http1.Response:
        body = json.dumps(request, default=lambda value: base64.b64encode(value).decode()).encode()
        response = await self.pool.request("POST", f"/v3/{GATEWAY_PATHS[method]}", headers | ({"Authorization": self.token} if self.token else {}), body)
        if response.status == 200:
            response.pace = pace
            return response
        with contextlib.closing(response):
            raise self.error(method, json.loads(await response.read_all()))

    @staticmethod
    def error(method: str, fields: Fields) -> RequestFailed:
        return rpc.etcd_error(f"gateway {method}", fields.get("code", -1), fields.get("message", str(fields)))

    async def call(self, method: str, request: Fields, pace: Pace | None = None) -> Any:
        with contextlib.closing(await self.open(method, request, {"Grpc-Timeout": f"{self.deadline_seconds}S"}, pace)) as response:
            return JsonMessage(json.loads(await response.read_all()))

    async def stream(self, method: str, requests: Sequence[Fields], pace: Pace | None = None) -> AsyncGenerator[Any, None]:
        (request,) = requests
        with contextlib.closing(await self.open(method, request, {}, pace)) as response:
            while "error" not in (line := json.loads(await response.read_line())):
                yield JsonMessage(line["result"])
            raise self.error(method, line["error"])


APIS: tuple[type[Api], ...] = (Http, Grpc, Gateway)
