"""Three members with TLS, authentication, an archive, a quota and a feed, their load, and a Prometheus that scrapes them."""

import contextlib
import json
import shutil
import socket
import subprocess
import threading
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from cluster import NODES, Failure, Processes
from faultlib import shim
from lib.launcher import QuorateLauncher, clean_environment, require_running
from lib.waiting import Waiter

from suites.monitoring_test.files import CONFIGURATION, RULES, program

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


class Lab(QuorateLauncher):
    def __init__(self, quorate: Path, processes: Processes, port_base: int) -> None:
        # Longer timers keep a busy machine from causing elections.
        super().__init__(quorate, processes, ["--rtt", "100ms"], clean_environment(), START_SECONDS_MAX)
        self.port_base = port_base
        self.waiter = Waiter(START_SECONDS_MAX, 1, check=lambda: require_running(processes), logs=processes.folder)
        # A subfolder, because Processes removes those and keeps the logs.
        self.folder: Path = processes.folder / "data"
        self.archive = self.folder / "archive"
        self.archive.mkdir(parents=True)
        library = shim.build(self.folder)
        self.shims: dict[str, shim.Shim] = {}
        for number, name in enumerate(NODES):
            port = port_base + 2 * number
            node = self.add(name, f"127.0.0.1:{port}", f"127.0.0.1:{port + 1}")
            self.shims[name] = shim.Shim(library, self.folder / f"{name}.shim", node.data)
            node.environment = self.shims[name].env()
        self.enable_tls(self.folder, *NODES)
        self.prometheus = f"127.0.0.1:{port_base + PROMETHEUS_PORT}"
        self.client_environment = self.environment | {
            "QUORATE_ENDPOINT": ",".join(self.urls.values()),
            "QUORATE_CACERT": str(self.ca),
            "QUORATE_TIMEOUT": f"{REQUEST_SECONDS_MAX}s",
        }

    def cli(self, *arguments: str | Path) -> str:
        command = [self.binary, *arguments]
        done = subprocess.run(command, env=self.client_environment, check=False, capture_output=True, text=True, timeout=START_SECONDS_MAX)
        if done.returncode != 0:
            raise Failure(f"quorate {' '.join(map(str, arguments))} exited with {done.returncode}: {done.stderr.strip()}")
        return done.stdout.strip()

    def start_cluster(self) -> None:
        self.bootstrap()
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
        command = [self.binary, "workload", "--protocol", "mixed", "--clients", "6", "--rate", "12", "--deadline", "5s"]
        self.processes.start("load", [*command, "--duration", "1h", "--history", self.folder / "history"], self.client_environment)

    def start_prometheus(self) -> None:
        """Uses the shipped rules and configuration. Only the addresses differ."""
        configuration = CONFIGURATION.read_text()
        for name, node in self.nodes.items():
            configuration = configuration.replace(f"{name}.example:7480", f'"{node.client}"')
        if ".example" in configuration:
            raise Failure(f"{CONFIGURATION.name} must name only the targets n1.example:7480 to n3.example:7480")
        (self.folder / CONFIGURATION.name).write_text(configuration)
        shutil.copy(RULES, self.folder)
        command = [program("prometheus"), "--config.file", self.folder / CONFIGURATION.name, "--web.listen-address", self.prometheus]
        self.processes.start("prometheus", [*command, "--storage.tsdb.path", self.folder / "tsdb"])
        self.processes.wait_ready(f"http://{self.prometheus}/-/ready", lambda _: True, START_SECONDS_MAX)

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
        return [name for name, node in self.nodes.items() if node.client in found]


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
