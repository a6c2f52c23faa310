"""An HTTP probe of a container, with the period, timeout and threshold of its pod."""

import http.client
import time
from typing import Any

from lib.checks import expect


def port_number(container: Any, name: str) -> int:
    [number] = [port["containerPort"] for port in container["ports"] if port["name"] == name]
    return int(number)


def get(address: str, port: int, path: str, timeout: float = 10, token: str | None = None) -> tuple[int, str]:
    """The status and body of a plaintext request. The status is 0 if there was no response."""
    connection = http.client.HTTPConnection(address, port, timeout=timeout)
    try:
        connection.request("GET", path, headers={"Authorization": f"Bearer {token}"} if token else {})
        response = connection.getresponse()
        return response.status, response.read().decode(errors="replace")
    except (OSError, http.client.HTTPException) as error:
        return 0, str(error)
    finally:
        connection.close()


class Probe:
    def __init__(self, container: Any, kind: str, address: str) -> None:
        self.container, self.spec, self.address = container, container.get(kind), address
        # A probe that the container does not have counts as passed.
        self.has_passed, self.has_failed = self.spec is None, False
        self.failures, self.due = 0, 0.0

    def run_if_due(self) -> None:
        if self.spec is None or time.monotonic() < self.due:
            return
        self.due = time.monotonic() + self.spec["periodSeconds"]
        target = self.spec["httpGet"]
        expect(target["scheme"] == "HTTP", "the test runs only plaintext probes")
        status, _ = get(self.address, port_number(self.container, target["port"]), target["path"], self.spec["timeoutSeconds"])
        passed = 200 <= status < 400
        self.failures = 0 if passed else self.failures + 1
        self.has_passed, self.has_failed = self.has_passed or passed, self.failures >= self.spec["failureThreshold"]
