"""Three members with TLS, authentication, an archive, a quota and a feed, their load, and a Prometheus that scrapes them."""

import contextlib
import json
import os
import shutil
import socket
import ssl
import subprocess
import threading
import time
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from cluster import NODES, Failure, Processes
from faultlib import shim

from monitoringtest.files import CONFIGURATION, RULES, program

# Offsets from the port base. Each member has a client port and a peer port before these.
PROMETHEUS_PORT, WEBHOOK_PORT, PORTS = 6, 7, 8
# The label in the shipped configuration.
CLUSTER = "production"
START_SECONDS_MAX = 120
REQUEST_SECONDS_MAX = 30


class Webhook(BaseHTTPRequestHandler):
    """Accepts every event of the feed."""

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers.get("Content-Length", "0")))
        self.send_response(204)
        self.end_headers()

    def log_message(self, format: str, *arguments: object) -> None:
        pass


class Lab:
    def __init__(self, quorate: Path, processes: Processes, port_base: int) -> None:
        self.quorate, self.processes, self.port_base = quorate, processes, port_base
        # A subfolder, because Processes removes those and keeps the logs.
        self.folder: Path = processes.folder / "data"
        self.archive = self.folder / "archive"
        self.archive.mkdir(parents=True)
        self.addresses = {name: f"127.0.0.1:{port_base + 2 * number}" for number, name in enumerate(NODES)}
        self.peers = {name: f"127.0.0.1:{port_base + 2 * number + 1}" for number, name in enumerate(NODES)}
        self.prometheus = f"127.0.0.1:{port_base + PROMETHEUS_PORT}"
        self.environment = {name: value for name, value in os.environ.items() if not name.startswith("QUORATE_")}
        self.client_environment = self.environment | {
            "QUORATE_ENDPOINT": ",".join(f"https://{address}" for address in self.addresses.values()),
            "QUORATE_CACERT": str(self.folder / "ca.crt"),
            "QUORATE_TIMEOUT": f"{REQUEST_SECONDS_MAX}s",
        }
        library = shim.build(self.folder)
        self.shims = {name: shim.Shim(library, self.folder / f"{name}.shim", self.folder / name) for name in NODES}

    def cli(self, *arguments: str | Path) -> str:
        command = [self.quorate, *arguments]
        done = subprocess.run(command, env=self.client_environment, check=False, capture_output=True, text=True, timeout=START_SECONDS_MAX)
        if done.returncode != 0:
            raise Failure(f"quorate {' '.join(map(str, arguments))} exited with {done.returncode}: {done.stderr.strip()}")
        return done.stdout.strip()

    def wait(self, what: str, is_done: Callable[[], object], seconds_max: float) -> float:
        """Polls until the condition holds, and returns the seconds that took. Fails early if a process has exited."""
        started = time.monotonic()
        while not is_done():
            for name, child in self.processes.children:
                if child.poll() is not None:
                    raise Failure(f"{name} exited with {child.returncode}; see {self.processes.folder}/{name}.log")
            if time.monotonic() - started > seconds_max:
                raise Failure(f"waited {seconds_max} s in vain for {what}; the logs are in {self.processes.folder}")
            time.sleep(1)
        return time.monotonic() - started

    def wait_for_url(self, url: str) -> None:
        context = ssl.create_default_context(cafile=self.folder / "ca.crt")

        def responds() -> bool:
            with contextlib.suppress(OSError), urllib.request.urlopen(url, timeout=5, context=context):
                return True
            return False

        self.wait(url, responds, START_SECONDS_MAX)

    def start_nodes(self, names: list[str]) -> None:
        initial = ",".join(f"{name}={address}" for name, address in self.peers.items())
        for name in names:
            command = [self.quorate, "serve", "--name", name, "--data-dir", self.folder / name, "--initial-cluster", initial]
            command += ["--client-addr", self.addresses[name], "--peer-addr", self.peers[name], "--tls-ca", self.folder / "ca.crt"]
            command += ["--tls-cert", self.folder / f"{name}.crt", "--tls-key", self.folder / f"{name}.key"]
            # Longer timers keep a busy machine from causing elections.
            self.processes.start(name, [*command, "--rtt", "100ms"], self.environment | self.shims[name].env())
        for name in names:
            self.wait_for_url(f"https://{self.addresses[name]}/readyz")

    def start_cluster(self) -> None:
        self.cli("tls", "init", "--dir", self.folder, *(f"--node={name}=127.0.0.1" for name in NODES))
        self.start_nodes(list(NODES))
        self.cli("level", "raise")
        self.client_environment["QUORATE_TOKEN"] = self.cli("auth", "enable")
        # As in docs/operate/monitoring.md, plus the permission that shows the quota's series.
        self.cli("auth", "role", "set", "quotas", "read:app/")
        self.cli("auth", "user", "set", "prometheus", "--role", "quotas")
        (self.folder / "quorate.token").write_text(self.cli("auth", "token", "create", "--user", "prometheus") + "\n")
        self.cli("quota", "set", "app/", "1MiB")
        self.cli("put", "app/greeting", "hello" * 20_000)
        self.cli("sync", "add", "hook", "--to", f"http://127.0.0.1:{self.port_base + WEBHOOK_PORT}/", "--data", "app/")
        self.cli("backup", "add", "main", self.archive.as_uri())
        self.cli("backup", "run", "main")
        self.cli("backup", "verify", "main")
        self.cli("backup", "drill", "main", "--scratch", self.folder)

    def start_load(self) -> None:
        command = [self.quorate, "workload", "--protocol", "mixed", "--clients", "6", "--rate", "12", "--deadline", "5s"]
        self.processes.start("load", [*command, "--duration", "1h", "--history", self.folder / "history"], self.client_environment)

    def start_prometheus(self) -> None:
        """Uses the shipped rules and configuration. Only the addresses differ."""
        configuration = CONFIGURATION.read_text()
        for name, address in self.addresses.items():
            configuration = configuration.replace(f"{name}.example:7480", f'"{address}"')
        if ".example" in configuration:
            raise Failure(f"{CONFIGURATION.name} must name only the targets n1.example:7480 to n3.example:7480")
        (self.folder / CONFIGURATION.name).write_text(configuration)
        shutil.copy(RULES, self.folder)
        command = [program("prometheus"), "--config.file", self.folder / CONFIGURATION.name, "--web.listen-address", self.prometheus]
        self.processes.start("prometheus", [*command, "--storage.tsdb.path", self.folder / "tsdb"])
        self.wait_for_url(f"http://{self.prometheus}/-/ready")

    def api(self, path: str, **parameters: str | float) -> Any:
        url = f"http://{self.prometheus}/api/v1/{path}?{urllib.parse.urlencode(parameters)}"
        try:
            with urllib.request.urlopen(url, timeout=REQUEST_SECONDS_MAX) as response:
                return json.load(response)["data"]
        except urllib.error.HTTPError as error:
            raise Failure(f"Prometheus rejected {path} {parameters}: {error.read().decode()}") from error
        except OSError as error:
            raise Failure(f"Prometheus does not respond: {error}; see {self.processes.folder}/prometheus.log") from error

    def followers(self) -> list[str]:
        found = {series["metric"]["instance"] for series in self.api("query", query="quorate_raft_is_leader == 0")["result"]}
        return [name for name, address in self.addresses.items() if address in found]


@contextlib.contextmanager
def running(quorate: Path, folder: Path, port_base: int) -> Iterator[Lab]:
    for port in range(port_base, port_base + PORTS):
        try:
            socket.create_server(("127.0.0.1", port)).close()
        except OSError as error:
            raise Failure(f"port {port} is not available ({error.strerror}); choose another --port-base") from error
    with ThreadingHTTPServer(("127.0.0.1", port_base + WEBHOOK_PORT), Webhook) as webhook, Processes(folder) as processes:
        disk = shutil.disk_usage(folder)
        if disk.free < (disk.free + disk.used) / 4:
            raise Failure(f"less than a quarter of the disk of {folder} is free, so the nodes would raise disk_low; free some space")
        threading.Thread(target=webhook.serve_forever, daemon=True).start()
        lab = Lab(quorate, processes, port_base)
        lab.start_cluster()
        lab.start_load()
        lab.start_prometheus()
        yield lab
