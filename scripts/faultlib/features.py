"""Turns every feature on for `scripts/soak --all-features`, uses each during the faults, and checks it after each round."""

import contextlib
import http.server
import itertools
import json
import secrets
import ssl
import subprocess
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from lib.launcher import clean_environment, tls_flags
from lib.waiting import Waiter

from faultlib import Bench
from faultlib.lab import Lab, Violation

COMMAND_SECONDS_MAX = 300
REQUEST_SECONDS_MAX = 5
PAUSE_SECONDS = 0.5
LEASE, LEASE_SECONDS = 77, 900
QUOTA_BYTES = 100
# The schedules are short, so that a run of an hour has many snapshots, merges and prunings.
BACKUP = """
[[backup]]
name = "main"
url = "{archive}"
recipients = ["{recipient}"]
full = "*/4 * * * *"
merge_interval = "1m"
prune = "*/5 * * * *"
keep = {{ window = "15m" }}
"""
NODE_FLAGS = ("--history", "10000", "--scrub-interval", "2min", "--audit", "write:", "--audit-bytes", "16MiB")

wait_until = Waiter(120, poll_seconds=0.5).until


class Webhook(http.server.ThreadingHTTPServer):
    """The sink of the feed. Records the keys that it has received."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), WebhookHandler)
        self.keys: set[str] = set()


class WebhookHandler(http.server.BaseHTTPRequestHandler):
    server: Webhook

    def do_POST(self) -> None:
        # A node can be killed in the middle of a request.
        with contextlib.suppress(OSError, ValueError):
            self.server.keys.add(json.loads(self.rfile.read(int(self.headers["content-length"]))).get("subject"))
            self.send_response(204)
            self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


def run(lab: Lab, *words: object) -> str:
    """The output of a command against the cluster. The command must succeed."""
    command = [str(word) for word in (lab.binary, *words, "--endpoint", ",".join(lab.urls()), "--timeout", "60s", *lab.client_flags)]
    done = subprocess.run(
        command, env=clean_environment(), stdin=subprocess.DEVNULL, check=False, capture_output=True, text=True, timeout=COMMAND_SECONDS_MAX
    )
    if done.returncode != 0:
        raise Violation(f"'quorate {' '.join(map(str, words))}' exited with {done.returncode}: {done.stdout[-1500:]} {done.stderr[-1500:]}")
    return done.stdout.strip()


def enable_tls_and_encryption(lab: Lab) -> None:
    """Call it before the nodes start."""
    folder, key = lab.folder / "tls", lab.folder / "data.key"
    run(lab, "tls", "init", "--dir", folder, *(f"--node={name}={node.address}" for name, node in lab.nodes.items()))
    key.write_text(secrets.token_hex(32))
    lab.tls = ssl.create_default_context(cafile=folder / "ca.crt")
    lab.client_flags += ["--cacert", folder / "ca.crt"]
    for name, node in lab.nodes.items():
        node.url = node.url.replace("http:", "https:")
        node.flags += [*tls_flags(folder, name), "--encryption-key-from", key, "--zone", f"zone-{name}"]


def enable_authentication(lab: Lab) -> None:
    lab.token = run(lab, "auth", "enable")
    (lab.folder / "root.token").write_text(lab.token)
    lab.client_flags += ["--token-file", lab.folder / "root.token"]


class Features:
    """The features of the cluster `lab`, which must not have started yet. The source of its mirror gets no faults."""

    def __init__(self, bench: Bench, lab: Lab) -> None:
        self.bench, self.lab, self.source = bench, lab, bench.lab(nodes=1)
        self.archive: Path = lab.folder / "archive"
        self.identity: Path = lab.folder / "key.txt"
        self.sync_files: Path = lab.folder / "sync-files"
        self.webhook = bench.stack.enter_context(Webhook())
        threading.Thread(target=self.webhook.serve_forever, daemon=True).start()
        bench.stack.callback(self.webhook.shutdown)
        self.numbers = itertools.count()
        self.app_token = ""
        # The keys whose off-site write was acknowledged, and the revision of the last one.
        self.orders: set[str] = set()
        self.offsite_revision = self.fencing_token = self.compacted_revision = 0

        self.archive.mkdir()
        self.sync_files.mkdir()
        recipient = next(word for word in run(lab, "backup", "keys", "generate", self.identity).split() if word.startswith("age1"))
        config = lab.folder / "quorate.toml"
        config.write_text(BACKUP.format(archive=self.archive, recipient=recipient))
        lab.flags += [*NODE_FLAGS, "--config", config, "--sync-files", self.sync_files]
        enable_tls_and_encryption(lab)
        enable_tls_and_encryption(self.source)

    def configure(self) -> None:
        """Creates the users, the quotas, the lease, the mirror and the feed. The cluster must be ready."""
        lab, source = self.lab, self.source
        source.start()
        source.ready()
        enable_authentication(source)
        enable_authentication(lab)
        run(lab, "auth", "role", "set", "app", "read:app/", "write:app/")
        run(lab, "auth", "user", "set", "app", "--role", "app")
        self.app_token = run(lab, "auth", "token", "create", "--user", "app")
        run(lab, "quota", "set", "1GiB")
        run(lab, "quota", "set", "app/small/", QUOTA_BYTES)
        if not self.request("n1", "POST", "/v1/leases", json.dumps({"id": LEASE, "ttl_seconds": LEASE_SECONDS}), (201,)):
            raise Violation(f"lease {LEASE} was not granted before the first fault")
        (self.sync_files / "source.token").write_text(source.token)
        (self.sync_files / "source.crt").write_text((source.folder / "tls" / "ca.crt").read_text())
        credentials = ("--remote-token-file", "source.token", "--remote-cacert", "source.crt")
        run(lab, "sync", "add", "shop", "--from", *source.urls(), "--data", "shop/", "--verify", "5min", *credentials)
        run(lab, "sync", "add", "hook", "--to", f"http://127.0.0.1:{self.webhook.server_port}/", "--data", "app/orders/")

    def request(self, name: str, method: str, path: str, body: str | None, expected: tuple[int, ...], token: str | None = None) -> Any:
        """Sends a request as the user `app`. Returns the response's JSON, or None if the node was unavailable."""
        headers = {"Authorization": f"Bearer {token or self.app_token}", "Quorate-Timeout": "3s"}
        status, response = self.lab.asked(name, method, path, body, REQUEST_SECONDS_MAX, headers)
        if status in expected:
            return json.loads(response or "{}")
        # 500 is the response of a node whose disk fails.
        if status not in (None, 429, 500, 503, 504):
            raise Violation(f"{name} responds to {method} {path} with {status}, not with one of {expected}: {response[:300]!r}")
        return None

    def use_each(self, number: int) -> None:
        """Uses each feature once, at the next node."""
        name = self.lab.names()[number % len(self.lab.nodes)]
        self.source.put("n1", f"shop/{number % 100}", str(number))
        self.source.asked("n1", "DELETE", f"/v1/kv/shop/{number * 7 % 100}")
        self.request(name, "POST", f"/v1/leases/{LEASE}/keepalive", None, (200,))
        self.request(name, "PUT", f"/v1/kv/app/brief/{number}?ttl=5s", "expires", (201,))
        self.request(name, "PUT", "/v1/kv/app/small/large", "x" * QUOTA_BYTES, (507,))
        self.request(name, "PUT", "/v1/kv/forbidden", "denied", (403,))
        self.request(name, "GET", "/v1/kv/app/orders/0", None, (401,), token="invalid")
        if written := self.request(name, "PUT", f"/v1/kv/app/orders/{number}?durability=offsite", "paid", (201,)):
            self.orders.add(f"app/orders/{number}")
            self.offsite_revision = written["mod_revision"]
        if lock := self.request(name, "POST", f"/v1/locks/app/lock-{number}", json.dumps({"lease": LEASE}), (200, 201)):
            if lock["fencing_token"] <= self.fencing_token:
                raise Violation(f"{name} returns the fencing token {lock['fencing_token']} after {self.fencing_token}")
            self.fencing_token = lock["fencing_token"]
            self.request(name, "DELETE", f"/v1/locks/app/lock-{number}?lease={LEASE}", None, (200,))

    @contextlib.contextmanager
    def in_use(self) -> Iterator[None]:
        """Uses the features in the background until the block ends, and then checks them."""
        stop, orders = threading.Event(), len(self.orders)

        def use() -> None:
            while not stop.wait(PAUSE_SECONDS):
                self.use_each(next(self.numbers))

        with ThreadPoolExecutor(1) as pool:
            client = pool.submit(use)
            try:
                yield
            finally:
                stop.set()
            client.result()
        if len(self.orders) == orders:
            raise Violation("no write with durability=offsite was acknowledged in this round")
        self.bench.count(offsite_writes=len(self.orders) - orders)
        self.lab.ready()
        self.check()

    def check(self) -> None:
        lab = self.lab
        wait_until("the mirror equals its source", lambda: run(lab, "list", "shop/") == run(self.source, "list", "shop/") != "")
        wait_until("the feed has delivered every acknowledged key", lambda: self.orders <= self.webhook.keys)
        wait_until("all keys with a TTL have expired", lambda: "app/brief/" not in run(lab, "list", "app/brief/"))
        if lost := self.orders - set(run(lab, "list", "app/orders/", "--keys-only").split()):
            raise Violation(f"acknowledged keys are missing: {sorted(lost)[:10]}")
        run(lab, "verify")
        run(lab, "audit", "verify")
        archive = (self.archive, "--identity", self.identity)
        run(lab, "backup", "verify", *archive, "--level", 4)
        run(lab, "backup", "drill", *archive, "--to-revision", self.offsite_revision)
        self.bench.count(restore_drills=1)
        # Automatic compaction keeps the last ten minutes, so the first round needs a manual one.
        if lab.told(lab.leader())["compacted_revision"] > self.compacted_revision:
            self.bench.count(rounds_with_automatic_compaction=1)
        else:
            run(lab, "compact", (self.compacted_revision + self.offsite_revision) // 2)
            self.bench.count(manual_compactions=1)
        self.compacted_revision = lab.told(lab.leader())["compacted_revision"]
