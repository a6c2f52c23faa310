"""A client of one member, for etcd's JSON gateway and for Quorate's HTTP API."""

import base64
import http.client
import json
from typing import Any

from lib.launcher import CONNECTION_ERRORS


class RequestError(Exception):
    """A request failed. `status` is 0 if there was no response."""

    def __init__(self, status: int, text: str) -> None:
        super().__init__(f"{status or 'no response:'} {text[:220]}")
        self.status = status
        # The gateway reports a full disk with the status of an overload, so only the text tells them apart.
        self.is_out_of_space = status == 507 or "space" in text


def encode(data: bytes) -> str:
    return base64.b64encode(data).decode()


class Client:
    """Keeps one connection, so it is for one thread."""

    def __init__(self, address: str, timeout: float = 10) -> None:
        self.connection = http.client.HTTPConnection(address, timeout=timeout)

    def request(self, method: str, path: str, body: bytes | None = None) -> bytes:
        try:
            self.connection.request(method, path, body)
            response = self.connection.getresponse()
            content = response.read()
        except CONNECTION_ERRORS as error:
            self.connection.close()
            raise RequestError(0, str(error)) from error
        if response.status >= 300:
            raise RequestError(response.status, content.decode(errors="replace"))
        return content

    def get(self, path: str) -> Any:
        return json.loads(self.request("GET", path))

    def post(self, path: str, body: object) -> Any:
        return json.loads(self.request("POST", path, json.dumps(body).encode()))

    def put(self, key: str, value: bytes) -> Any:
        return self.post("/v3/kv/put", {"key": encode(key.encode()), "value": encode(value)})

    def read(self, key: str, serializable: bool = False) -> bytes | None:
        found = self.post("/v3/kv/range", {"key": encode(key.encode()), "serializable": serializable}).get("kvs")
        return base64.b64decode(found[0]["value"]) if found else None

    def status(self) -> Any:
        return self.post("/v3/maintenance/status", {})
