"""Object stores on loopback, and the proxy through which nodes in network namespaces reach one."""

import collections
import os
import secrets
import shutil
import subprocess
import sys

from cluster import ROOT, Processes, free_ports
from lib.waiting import Waiter
from links import Links

from faultlib import Bench, Skip
from faultlib.lab import Lab
from faultlib.network import PROXY_PORT

LOOPBACK = "127.0.0.1"
# The name of the bucket, and of its end of the links.
BUCKET = "bucket"
START_SECONDS_MAX = 60
CREDENTIALS = {"AWS_ACCESS_KEY_ID": "test", "AWS_SECRET_ACCESS_KEY": secrets.token_hex(16), "GOOGLE_BEARER_TOKEN": "test"}
# A store must not outlive a script that was killed.
WITH_PARENT = ("setpriv", "--pdeathsig", "KILL")


def start_stub(bench: Bench, *flags: str) -> int:
    """Starts the stub of Google Cloud Storage, and returns its port."""
    processes = bench.stack.enter_context(Processes(bench.folder / "store"))
    processes.start("stub", [*WITH_PARENT, sys.executable, ROOT / "scripts" / "gcs_stub.py", *flags])
    return int(Waiter(START_SECONDS_MAX).until("the stub prints its port", (processes.folder / "stub.log").read_text))


def start_seaweedfs(bench: Bench) -> int:
    """Returns the S3 port."""
    if not (weed := shutil.which("weed")) or not shutil.which("curl"):
        raise Skip("needs curl, and weed on PATH (conda-forge's seaweedfs)")
    processes = bench.stack.enter_context(Processes(bench.folder / "store"))
    names = [f"{part}.port{kind}" for part in ("master", "volume", "filer", "s3") for kind in ("", ".grpc")]
    ports = dict(zip(names, free_ports(len(names)), strict=True))
    flags = [f"-dir={processes.folder}", f"-ip={LOOPBACK}", f"-ip.bind={LOOPBACK}", "-master.telemetry=false", "-volume.max=100"]
    flags += ["-s3", "-s3.port.iceberg=0", *(f"-{name}={port}" for name, port in ports.items())]
    server = processes.start("weed", [*WITH_PARENT, weed, "server", *flags], CREDENTIALS)
    bench.stack.callback(server.kill)
    processes.wait_ready(f"http://{LOOPBACK}:{ports['s3.port']}/healthz", lambda _: True, START_SECONDS_MAX)
    shell = [weed, "shell", f"-master={LOOPBACK}:{ports['master.port']}.{ports['master.port.grpc']}"]
    subprocess.run(shell, input=f"s3.bucket.create -name {BUCKET}\n", text=True, check=True, timeout=START_SECONDS_MAX, capture_output=True)
    # On a new server, one of the first writes waits about 20 s for more volumes.
    put = ["curl", "-fsS", "--noproxy", "*", "-X", "PUT", "-d", "first", "-H", "If-None-Match: *", "-H", "Content-Type: text/plain"]
    put += ["--aws-sigv4", "aws:amz:us-east-1:s3", "-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]
    put += ["-u", "{AWS_ACCESS_KEY_ID}:{AWS_SECRET_ACCESS_KEY}".format(**CREDENTIALS)]
    subprocess.run([*put, f"http://{LOOPBACK}:{ports['s3.port']}/{BUCKET}/first-[1-20]"], check=True, timeout=START_SECONDS_MAX)
    return ports["s3.port"]


def connect(bench: Bench, lab: Lab, host: str, port: int) -> Links:
    """Points the nodes' cloud clients at a proxy on `host`. Its links are between a node's name and BUCKET."""
    links = Links(collections.defaultdict(float))
    bench.stack.callback(links.close)
    names = {node.address: name for name, node in lab.nodes.items()}
    links.serve((host, PROXY_PORT), (LOOPBACK, port), BUCKET, lambda peer, _: names.get(peer[0]))
    # A node ignores empty variables, so this hides the developer's own cloud settings.
    hidden = {name: "" for name in os.environ if name.startswith(("AWS_", "GOOGLE_", "SERVICE_ACCOUNT"))}
    url = f"http://{host}:{PROXY_PORT}"
    for node in lab.nodes.values():
        node.env |= hidden | CREDENTIALS | {"AWS_ENDPOINT": url, "AWS_REGION": "us-east-1", "GOOGLE_BASE_URL": url, "NO_PROXY": host}
    return links
