"""The network of one cluster: a namespace for each member, two name servers, and a bucket."""

import collections
import threading
from http.server import ThreadingHTTPServer
from pathlib import Path

import gcs_stub
from cluster import NODES
from links import Links
from spaces import Spaces, run

from suites.bad_days.dns import NameServer

# Reserved for documentation and tests. The namespaces have no route to anywhere else.
SUBNET, DOMAIN = "192.0.2", "bad-days.test"
NAME_SERVERS = (f"{SUBNET}.251", f"{SUBNET}.252")
CLIENT_PORT, PEER_PORT, BUCKET_PORT = 2379, 2380, 9000
# With an endpoint and a token, the cloud client never asks a metadata service.
BUCKET_ENVIRONMENT = {"GOOGLE_BASE_URL": f"http://bucket.{DOMAIN}:{BUCKET_PORT}", "GOOGLE_BEARER_TOKEN": "test"}
BUCKET_URL = f"gs://{gcs_stub.BUCKET}"


def host_name(name: str) -> str:
    return f"{name}.{DOMAIN}"


def replace_file(path: Path, text: str) -> None:
    """Mounts a file with this text over `path`."""
    source, target = Path("/run") / path.name, path.resolve()
    source.write_text(text)
    # With systemd-resolved, resolv.conf is a link into /run, which is empty here.
    if target.is_relative_to("/run"):
        target.parent.mkdir(parents=True, exist_ok=True)
        target.touch()
    if target.exists():
        run("mount", "--bind", source, target)


class BucketHandler(gcs_stub.Handler):
    def end_headers(self) -> None:
        # An open connection would hide the faults of names.
        self.send_header("Connection", "close")
        super().end_headers()


class Network:
    def __init__(self) -> None:
        # Keeps the names of namespaces private, and hides the sockets of this machine's caching resolvers.
        run("mount", "-t", "tmpfs", "run", "/run")
        run("ip", "link", "set", "lo", "up")
        self.spaces = Spaces(NODES, SUBNET, "bd")
        self.records = {host_name(name): [address] for name, address in self.spaces.addresses.items()}
        self.records[host_name("bucket")] = [self.spaces.host]
        self.views: dict[str, dict[str, list[str]]] = collections.defaultdict(dict)
        for address in NAME_SERVERS:
            run("ip", "address", "add", f"{address}/32", "dev", "lo")
        self.name_servers = [NameServer(address, self.records, self.views) for address in NAME_SERVERS]
        replace_file(Path("/etc/resolv.conf"), "".join(f"nameserver {address}\n" for address in NAME_SERVERS))
        replace_file(Path("/etc/nsswitch.conf"), "hosts: files dns\n")

    def delay_links(self, distant: str, one_way_seconds: float) -> None:
        """Routes the peer connections from and to one member through a proxy. Call it before the members start.

        Many kernels lack netem. The other members still call each other directly, because the proxy would slow them.
        """
        addresses = self.spaces.addresses
        names = {address: name for name, address in addresses.items()}
        links = Links(collections.defaultdict(lambda: one_way_seconds))
        for number, (name, address) in enumerate(addresses.items(), 1):
            proxy = f"{SUBNET}.{200 + number}"
            run("ip", "address", "add", f"{proxy}/32", "dev", "lo")
            links.serve((proxy, PEER_PORT), (address, PEER_PORT), name, lambda caller, _: names.get(caller[0]))
            for caller in addresses:
                if (caller == distant) != (name == distant):
                    self.views[addresses[caller]][host_name(name)] = [proxy]

    def start_bucket(self) -> None:
        server = ThreadingHTTPServer((self.spaces.host, BUCKET_PORT), BucketHandler)
        threading.Thread(target=server.serve_forever, daemon=True).start()
