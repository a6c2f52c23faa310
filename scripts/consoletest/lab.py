"""Real nodes on loopback for the browser tests, and a client of their HTTP API."""

import contextlib
import http.client
import json
import os
import shutil
import signal
import socket
import ssl
import subprocess
import time
import urllib.parse
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

from cluster import Failure, Processes

# Generous, because the tests must pass with a debug build on a loaded machine. Only a failing test waits this long.
WAIT_SECONDS = 30
PORTS = 200
ZONES = {"n1": "frankfurt", "n2": "amsterdam", "n3": "paris"}
PASSWORD = "correct horse battery"

T = TypeVar("T")


def wait_until(what: str, probe: Callable[[], T | None], seconds: float = WAIT_SECONDS) -> T:
    """Polls until the probe returns a true value. A node that cannot be reached counts as "not yet"."""
    deadline = time.monotonic() + seconds
    while True:
        with contextlib.suppress(OSError, http.client.HTTPException):
            if found := probe():
                return found
        if time.monotonic() > deadline:
            raise Failure(f"waited {seconds} s in vain until {what}")
        time.sleep(0.05)


def quoted(text: str | bytes) -> str:
    """A key or a name, percent-encoded for a path or a query."""
    return urllib.parse.quote(text, safe="")


class Reply(NamedTuple):
    status: int
    headers: http.client.HTTPMessage
    body: bytes

    def json(self) -> Any:
        return json.loads(self.body)


class Site:
    """The program, ports, directory and processes that all clusters of one run share."""

    def __init__(self, program: Path, processes: Processes, port_base: int, tls: bool) -> None:
        self.program, self.processes, self.tls = program, processes, tls
        self.folder: Path = processes.folder
        self.ports = iter(range(port_base, port_base + PORTS))
        # A developer's own endpoint, token or configuration must not reach the test's processes.
        self.environment = {name: value for name, value in os.environ.items() if not name.startswith("QUORATE_")}

    def port(self) -> int:
        """The next port that is free."""
        for port in self.ports:
            with contextlib.suppress(OSError), socket.socket() as probe:
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                probe.bind(("127.0.0.1", port))
                return port
        raise Failure(f"all {PORTS} ports are taken; choose another --port-base")

    def execute(self, command: Sequence[object], environment: Mapping[str, str] | None = None) -> str:
        """Runs a command to its end, and returns its output."""
        words = [str(word) for word in command]
        done = subprocess.run(
            words,
            check=False,
            cwd=self.folder,
            env=self.environment | dict(environment or {}),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=4 * WAIT_SECONDS,
        )
        if done.returncode != 0:
            raise Failure(f"{' '.join(words)} exited with {done.returncode}:\n{done.stderr[-2000:]}")
        return done.stdout


class Lab:
    """One cluster. After `enable_auth`, requests are sent as the administrator `root`."""

    def __init__(self, site: Site, zones: Mapping[str, str], flags: Sequence[object] = ()) -> None:
        self.site, self.zones, self.flags = site, dict(zones), list(flags)
        self.token: str | None = None
        self.running: list[str] = []
        self.urls: dict[str, str] = {}
        self.peers: dict[str, str] = {}
        self.commands: dict[str, list[object]] = {}
        self.ca = site.folder / "tls" / "ca.crt"
        for name in zones:
            self.declare(name, zones[name])

    def declare(self, name: str, zone: str) -> None:
        site = self.site
        client, self.peers[name] = f"127.0.0.1:{site.port()}", f"127.0.0.1:{site.port()}"
        self.urls[name] = f"{'https' if site.tls else 'http'}://{client}"
        command: list[object] = [site.program, "serve", "--name", name, "--data-dir", site.folder / name]
        # Slower timers than the default, so that a loaded machine causes no elections.
        command += ["--client-addr", client, "--peer-addr", self.peers[name], "--zone", zone, "--rtt", "80ms"]
        if site.tls:
            tls = self.ca.parent
            site.execute([site.program, "tls", "init", "--dir", tls, "--node", f"{name}=127.0.0.1"])
            command += ["--tls-cert", tls / f"{name}.crt", "--tls-key", tls / f"{name}.key", "--tls-ca", self.ca]
        self.commands[name] = command + self.flags

    def bootstrap(self) -> None:
        """Starts a new cluster, and waits until it has the newest format level."""
        initial = ",".join(f"{name}={peer}" for name, peer in self.peers.items())
        for command in self.commands.values():
            command += ["--initial-cluster", initial]
        self.heal()

        def has_newest_level() -> bool:
            levels = [self.request("GET", "/v1/status", node=name).json().get("format") for name in self.running]
            return all(level and level["level"] == level["newest"] for level in levels)

        wait_until("the cluster has the newest format level", has_newest_level)

    def enable_auth(self) -> None:
        self.token = self.call("POST", "/v1/auth/enable", {"user": "root"})["token"]
        self.call("PUT", "/v1/auth/users/root", {"password": PASSWORD})

    def start(self, *names: str) -> None:
        """Starts stopped nodes, and waits until they are ready."""
        for name in names:
            self.site.processes.start(name, self.commands[name], self.site.environment)
            self.running.append(name)
        self.wait_ready(*names)

    def wait_ready(self, *names: str) -> None:
        def are_ready() -> bool:
            for name, child in self.site.processes.children:
                if name in names and child.poll() is not None:
                    log = (self.site.folder / f"{name}.log").read_text(errors="replace")[-2000:]
                    raise Failure(f"{name} exited with {child.returncode}:\n{log}")
            return all(self.request("GET", "/readyz", node=name).status == 200 for name in names)

        wait_until(f"{', '.join(names)} are ready", are_ready, 2 * WAIT_SECONDS)

    def stop(self, name: str, how: signal.Signals = signal.SIGKILL) -> None:
        self.site.processes.stop(name, how)
        self.running.remove(name)

    def heal(self) -> None:
        """Starts every stopped node, and waits until all nodes are ready."""
        self.start(*(name for name in self.commands if name not in self.running))
        self.wait_ready(*self.running)

    def leader(self) -> str:
        """The name of the leader; waits for an election."""

        def find() -> str | None:
            roles = {name: self.request("GET", "/v1/status", node=name).json().get("role") for name in self.running}
            return next((name for name, role in roles.items() if role == "leader"), None)

        return wait_until("there is a leader", find)

    def follower(self) -> str:
        leader = self.leader()
        return next(name for name in self.running if name != leader)

    def lead(self, name: str) -> None:
        """Transfers leadership to a node."""
        member = self.call("GET", "/v1/status", node=name)["id"]

        def leads() -> bool:
            return self.request("POST", "/v1/cluster/leader", {"to": member}).status == 200 and self.leader() == name

        wait_until(f"{name} is the leader", leads)

    def request(
        self,
        method: str,
        path: str,
        body: object = None,
        *,
        node: str | None = None,
        token: str | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> Reply:
        """Sends one request. A body that is not bytes or text is sent as JSON."""
        address = urllib.parse.urlsplit(self.urls[node or self.running[0]]).netloc
        if self.site.tls:
            context = ssl.create_default_context(cafile=self.ca)
            connection: http.client.HTTPConnection = http.client.HTTPSConnection(
                address, timeout=WAIT_SECONDS, context=context
            )
        else:
            connection = http.client.HTTPConnection(address, timeout=WAIT_SECONDS)
        token = token or self.token
        fields = ({"Authorization": f"Bearer {token}"} if token else {}) | dict(headers or {})
        if not (body is None or isinstance(body, bytes)):
            body = (body if isinstance(body, str) else json.dumps(body)).encode()
        with contextlib.closing(connection):
            connection.request(method, path, body, fields)
            response = connection.getresponse()
            return Reply(response.status, response.headers, response.read())

    def settled(self, method: str, path: str, body: object = None, **options: Any) -> Reply:
        """Like `request`, but repeats a request that was refused for the moment and had no effect."""

        def send() -> Reply | None:
            reply = self.request(method, path, body, **options)
            return None if reply.status in (429, 503) else reply

        options["headers"] = {"Quorate-Timeout": "20s"} | options.get("headers", {})
        return wait_until(f"{method} {path} is served", send)

    def call(self, method: str, path: str, body: object = None, **options: Any) -> Any:
        """The JSON response to a request that must succeed."""
        reply = self.settled(method, path, body, **options)
        if reply.status >= 300:
            raise Failure(f"{method} {path} got {reply.status}: {reply.body[:500].decode(errors='replace')}")
        return reply.json()

    def put(self, key: str | bytes, value: str | bytes, query: str = "") -> int:
        """Writes a key, and returns the revision."""
        return self.call("PUT", f"/v1/kv/{quoted(key)}{'?' if query else ''}{query}", value)["mod_revision"]

    def get(self, key: str | bytes) -> bytes | None:
        reply = self.settled("GET", f"/v1/kv/{quoted(key)}")
        if reply.status not in (200, 404):
            raise Failure(f"reading {key!r} got {reply.status}: {reply.body[:500]!r}")
        return reply.body if reply.status == 200 else None

    def user(self, name: str, *rights: str) -> str:
        """Creates a user with `PASSWORD` and permissions such as "read:config/", and returns a token of that user."""
        role = "".join(letter if letter.isascii() and letter.isalnum() else "-" for letter in name)[:64]
        if rights:
            grants = [dict(zip(("right", "prefix"), right.split(":", 1), strict=True)) for right in rights]
            self.call("PUT", f"/v1/auth/roles/{role}", {"rights": grants})
        self.call("PUT", f"/v1/auth/users/{quoted(name)}", {"roles": [role] if rights else [], "password": PASSWORD})
        token = self.call("POST", "/v1/auth/tokens", {"user": name})["token"]
        # A linearizable read makes each node apply the token before the browser uses it there.
        for node in self.running:
            self.settled("GET", "/v1/kv/-", node=node)
        return token

    def client_environment(self) -> dict[str, str]:
        """The variables that point the command line at this cluster."""
        variables = {"QUORATE_ENDPOINT": ",".join(self.urls[name] for name in self.running)}
        variables |= {"QUORATE_TOKEN": self.token} if self.token else {}
        return variables | ({"QUORATE_CACERT": str(self.ca)} if self.site.tls else {})

    def cli(self, *arguments: object) -> str:
        """Runs `quorate ARGUMENTS` against this cluster."""
        return self.site.execute([self.site.program, *arguments], self.client_environment())

    @contextlib.contextmanager
    def other(self, *names: str, flags: Sequence[object] = (), bootstrap: bool = True) -> Iterator["Lab"]:
        """A separate cluster without authentication. Its data is removed afterwards."""
        lab = Lab(self.site, dict.fromkeys(names, "dublin"), flags)
        try:
            if bootstrap:
                lab.bootstrap()
            yield lab
        finally:
            for name in list(lab.running):
                lab.stop(name)
            for name in names:
                shutil.rmtree(self.site.folder / name, ignore_errors=True)
