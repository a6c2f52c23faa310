"""Moves a running control plane from etcd to Quorate with `quorate migrate`. No Kubernetes program is restarted.

kube-apiserver reaches the store through a TCP forwarder, which stands for a load balancer or a DNS name.
"""

import contextlib
import signal
import socket
import socketserver
import threading
from urllib.parse import urlsplit

from cluster import NODES, Failure
from lib.checks import WAIT_SECONDS, expect, expect_equal, expect_status, wait_until

from .kubernetes import CONFIGMAPS, ControlPlane, collection, version
from .lab import Lab
from .store import QuorateStore, Store


def copy(source: socket.socket, destination: socket.socket) -> None:
    with contextlib.suppress(OSError):
        while data := source.recv(1 << 16):
            destination.sendall(data)
    with contextlib.suppress(OSError):
        destination.shutdown(socket.SHUT_RDWR)


class Forwarder(socketserver.ThreadingTCPServer):
    daemon_threads = True
    request_queue_size = 1024

    def __init__(self, target: str) -> None:
        super().__init__(("127.0.0.1", 0), socketserver.BaseRequestHandler)
        self.url = f"http://127.0.0.1:{self.server_address[1]}"
        self.target: str | None = target
        self.upstreams: list[socket.socket] = []
        self.lock = threading.Lock()
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def finish_request(self, request: socket.socket | tuple[bytes, socket.socket], client_address: object) -> None:
        with self.lock:
            if not self.target or not isinstance(request, socket.socket):
                return
            upstream = socket.create_connection(("127.0.0.1", urlsplit(self.target).port or 0))
            self.upstreams.append(upstream)
        with upstream:
            for end in (request, upstream):
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            threading.Thread(target=copy, args=(upstream, request), daemon=True).start()
            copy(request, upstream)

    def switch(self, target: str | None) -> None:
        """Closes all connections. New ones go to the target, or are closed if there is none."""
        with self.lock:
            self.target = target
            while self.upstreams:
                with contextlib.suppress(OSError):
                    self.upstreams.pop().shutdown(socket.SHUT_RDWR)


def records(store: Store) -> object:
    """Keys, values, revisions, versions and leases of all objects."""
    return store.prefix("/registry/")["kvs"]


def run(lab: Lab) -> None:
    store = lab.store
    if not isinstance(store, QuorateStore):
        raise Failure("only Quorate can migrate from etcd")
    store.wipe()
    etcd = lab.start_etcd()
    source = etcd.urls[NODES[0]]
    forwarder = lab.cleanup.enter_context(Forwarder(source))
    lab.cleanup.callback(forwarder.shutdown)
    lab.step("starting the control plane on etcd")
    plane = ControlPlane(lab, forwarder.url, "--event-ttl=60s", "--lease-reuse-duration-seconds=1")
    plane.create("/api/v1/namespaces", "shop")
    plane.deploy("shop", "web", 3)
    outdated = plane.create(CONFIGMAPS, "settings", data={"n": "1"})

    lab.step("copying while the control plane writes")
    migration = lab.start("migrate", [store.binary, "migrate", "--from", source, "--follow", *store.first_member_flags()])
    wait_until("the migration has caught up", lambda: "caught up with revision" in lab.log("migrate") or migration.poll() is not None)
    plane.scale("shop", "web", 4)
    event = f"{collection('shop', 'events')}/note"
    plane.create(collection("shop", "events"), "note", involvedObject={"namespace": "shop"})
    current = plane.call(f"{CONFIGMAPS}/settings", "PUT", outdated | {"data": {"n": "2"}})
    pods = plane.items(collection("shop", "pods"))

    lab.step("switching over")
    forwarder.switch(None)
    migration.send_signal(signal.SIGINT)
    expect(migration.wait(WAIT_SECONDS) == 0, f"quorate migrate failed:\n{lab.log('migrate')[-1500:]}")
    expected = records(etcd)
    for name in NODES:
        etcd.launcher.stop(name)
    store.start_from_first_member()
    expect_equal(records(store), expected, "the migrated records")
    forwarder.switch(store.urls[NODES[1]])
    plane.wait_ready()

    lab.step("using the resource versions that etcd gave out")
    expect_equal(wait_until("pods are listed", lambda: plane.items(collection("shop", "pods"))), pods, "the pods")
    expect_status(409, "an update of an old version", lambda: plane.call(f"{CONFIGMAPS}/settings", "PUT", outdated))
    updated = plane.call(f"{CONFIGMAPS}/settings", "PUT", current | {"data": {"n": "3"}})
    expect(int(version(updated)) > int(version(current)), f"the revision went back from {version(current)} to {version(updated)}")
    plane.scale("shop", "web", 6)
    wait_until("the event has expired with its migrated lease", lambda: plane.is_gone(event))
