"""Real nodes on loopback for the browser tests, and a client of their HTTP API."""

import contextlib
import http.client
import json
import shutil
import socket
import subprocess
import urllib.parse
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from cluster import Failure, Processes
from lib.launcher import CONNECTION_ERRORS, QuorateLauncher, clean_environment
from lib.waiting import Waiter

# Generous, because the tests must pass with a debug build on a loaded machine. Only a failing test waits this long.
WAIT_SECONDS = 30
PORTS = 200
ZONES = {"n1": "frankfurt", "n2": "amsterdam", "n3": "paris"}
PASSWORD = "correct horse battery"

wait_until = Waiter(WAIT_SECONDS, retry_on=CONNECTION_ERRORS).until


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
        self.environment = clean_environment()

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


class Lab(QuorateLauncher):
    """One cluster. After `enable_auth`, requests are sent as the administrator `root`."""

    def __init__(self, site: Site, zones: Mapping[str, str], flags: Sequence[object] = ()) -> None:
        # Slower timers than the default, so that a loaded machine causes no elections.
        super().__init__(site.program, site.processes, ["--rtt", "80ms", *flags], site.environment, 2 * WAIT_SECONDS)
        self.site = site
        self.token: str | None = None
        for name in zones:
            self.declare(name, zones[name])

    def declare(self, name: str, zone: str) -> None:
        site = self.site
        node = self.add(name, f"127.0.0.1:{site.port()}", f"127.0.0.1:{site.port()}")
        node.flags += ["--zone", zone]
        if site.tls:
            self.enable_tls(site.folder / "tls", name)

    def bootstrap(self) -> None:
        """Starts a new cluster, and waits until it has the newest format level."""
        super().bootstrap()

        def has_newest_level() -> bool:
            levels = [self.request("GET", "/v1/status", node=name).json().get("format") for name in self.running]
            return all(level and level["level"] == level["newest"] for level in levels)

        wait_until("the cluster has the newest format level", has_newest_level)

    def enable_auth(self) -> None:
        self.token = self.call("POST", "/v1/auth/enable", {"user": "root"})["token"]
        self.call("PUT", "/v1/auth/users/root", {"password": PASSWORD})

    def heal(self) -> None:
        """Starts every stopped node, and waits until all nodes are ready."""
        self.start(*(name for name in self.nodes if name not in self.running))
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
        connection = self.connect(node or self.running[0], WAIT_SECONDS)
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
