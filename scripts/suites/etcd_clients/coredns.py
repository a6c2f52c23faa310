"""CoreDNS answers queries from keys, with its etcd plugin."""

import json
import socket
import struct

from cluster import free_ports
from lib.checks import wait_until

from .lab import Lab
from .store import encoded


def resolves(port: int, name: str, address: str) -> bool:
    """Whether the only A record of the name has this address."""
    labels = b"".join(bytes([len(label)]) + label.encode() for label in name.split("."))
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
        client.settimeout(6)
        client.connect(("127.0.0.1", port))
        client.send(struct.pack(">6H", 1, 0, 1, 0, 0, 0) + labels + struct.pack(">B2H", 0, 1, 1))
        response = client.recv(512)
    return response[6:8] == b"\0\1" and response.endswith(socket.inet_aton(address))


def run(lab: Lab) -> None:
    [port] = free_ports(1)
    corefile = lab.files / "Corefile"
    endpoints = " ".join(lab.store.urls.values())
    corefile.write_text(f"test:{port} {{\n bind 127.0.0.1\n errors\n etcd {{\n  path /skydns\n  endpoint {endpoints}\n }}\n}}\n")
    lab.start("coredns", [lab.cache.program("coredns", "coredns"), "-conf", corefile])

    def publish(address: str) -> None:
        record = {"key": encoded("/skydns/test/web"), "value": encoded(json.dumps({"host": address}))}
        wait_until("the record is written", lambda: lab.store.gateway("kv/put", record))
        wait_until(f"web.test resolves to {address}", lambda: resolves(port, "web.test", address), seconds=30)

    publish("127.0.0.11")
    with lab.leader_down():
        publish("127.0.0.12")
