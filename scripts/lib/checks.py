"""Assertions, polling and HTTP requests for the scenarios."""

import json
import ssl
import urllib.error
import urllib.request
from collections.abc import Callable
from typing import Any

from cluster import Failure

from lib.launcher import CONNECTION_ERRORS
from lib.waiting import Waiter

WAIT_SECONDS = 120
REQUEST_SECONDS = 60


class HttpError(Exception):
    def __init__(self, url: str, status: int, body: str) -> None:
        super().__init__(f"{url} answered {status}: {body[:600]}")
        self.status, self.body = status, body


# What a request raises while its server starts or fails over.
REQUEST_ERRORS = (HttpError, *CONNECTION_ERRORS)

WAITER = Waiter(WAIT_SECONDS, poll_seconds=0.25, retry_on=REQUEST_ERRORS)
wait_until = WAITER.until


def expect(condition: object, problem: str) -> None:
    if not condition:
        raise Failure(problem)


def expect_equal(actual: object, expected: object, subject: str) -> None:
    expect(actual == expected, f"{subject}: expected {str(expected)[:600]}, got {str(actual)[:600]}")


def expect_status(status: int, subject: str, action: Callable[[], object]) -> None:
    try:
        action()
    except HttpError as error:
        expect(error.status == status, f"{subject}: expected {status}, but {error}")
    else:
        raise Failure(f"{subject}: expected {status}, but the request succeeded")


def open_url(
    url: str, method: str = "GET", body: object = None, headers: dict[str, str] | None = None, tls: ssl.SSLContext | None = None
) -> Any:
    data = None if body is None else json.dumps(body).encode()
    message = urllib.request.Request(url, data, {"Content-Type": "application/json", **(headers or {})}, method=method)
    try:
        return urllib.request.urlopen(message, timeout=REQUEST_SECONDS, context=tls)
    except urllib.error.HTTPError as error:
        with error:
            raise HttpError(url, error.code, error.read().decode(errors="replace")) from None


def request(
    url: str, method: str = "GET", body: object = None, headers: dict[str, str] | None = None, tls: ssl.SSLContext | None = None
) -> Any:
    """The response: parsed if it is JSON, otherwise its text."""
    with open_url(url, method, body, headers, tls) as response:
        text = response.read().decode(errors="replace")
    try:
        return json.loads(text)
    except ValueError:
        return text


def metric(page: str, name: str, *labels: str) -> float:
    """The sum of a metric's series that have all these labels, on a page in Prometheus's text format."""
    lines = (line for line in page.splitlines() if line.startswith((f"{name} ", f"{name}{{")))
    return sum(float(line.rsplit(" ", 1)[1]) for line in lines if all(label in line for label in labels))
