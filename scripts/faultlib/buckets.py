"""Object stores on loopback, and the proxy through which nodes in network namespaces reach one."""

import collections
import os
import shutil
import subprocess

from cluster import Processes
from lib import s3_servers
from links import Links

from faultlib import Bench, Skip
from faultlib.lab import Lab
from faultlib.network import PROXY_PORT

# The name of the bucket, and of its end of the links.
BUCKET = s3_servers.BUCKET
CREDENTIALS = s3_servers.CREDENTIALS | {"GOOGLE_BEARER_TOKEN": "test"}
# A store must not outlive a script that was killed.
WITH_PARENT = ("setpriv", "--pdeathsig", "KILL")


def start_stub(bench: Bench, *flags: str) -> int:
    """Starts the stub of Google Cloud Storage, and returns its port."""
    processes = bench.stack.enter_context(Processes(bench.folder / "store"))
    return s3_servers.start_stub(processes, "gcs_stub.py", *flags, wrapper=WITH_PARENT)


def start_seaweedfs(bench: Bench) -> int:
    """Returns the S3 port."""
    if not shutil.which("weed") or not shutil.which("curl"):
        raise Skip("needs curl, and weed on PATH (conda-forge's seaweedfs)")
    processes = bench.stack.enter_context(Processes(bench.folder / "store"))
    port = s3_servers.start_seaweedfs(processes, [*WITH_PARENT, "weed"])
    bench.stack.callback(dict(processes.children)["weed"].kill)
    # On a new server, one of the first writes waits about 20 s for more volumes.
    put = ["curl", "-fsS", "--noproxy", "*", "-X", "PUT", "-d", "first", "-H", "If-None-Match: *", "-H", "Content-Type: text/plain"]
    put += ["--aws-sigv4", "aws:amz:us-east-1:s3", "-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]
    put += ["-u", f"{s3_servers.ACCESS_KEY}:{s3_servers.SECRET_KEY}"]
    subprocess.run([*put, f"http://{s3_servers.HOST}:{port}/{BUCKET}/first-[1-20]"], check=True, timeout=s3_servers.START_SECONDS_MAX)
    return port


def connect(bench: Bench, lab: Lab, host: str, port: int) -> Links:
    """Points the nodes' cloud clients at a proxy on `host`. Its links are between a node's name and BUCKET."""
    links = Links(collections.defaultdict(float))
    bench.stack.callback(links.close)
    names = {node.address: name for name, node in lab.nodes.items()}
    links.serve((host, PROXY_PORT), (s3_servers.HOST, port), BUCKET, lambda peer, _: names.get(peer[0]))
    # A node ignores empty variables, so this hides the developer's own cloud settings.
    hidden = {name: "" for name in os.environ if name.startswith(("AWS_", "GOOGLE_", "SERVICE_ACCOUNT"))}
    url = f"http://{host}:{PROXY_PORT}"
    for node in lab.nodes.values():
        node.env |= hidden | CREDENTIALS | {"AWS_ENDPOINT": url, "AWS_REGION": "us-east-1", "GOOGLE_BASE_URL": url, "NO_PROXY": host}
    return links
