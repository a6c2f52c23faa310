"""A Kubernetes control plane without nodes: kube-apiserver and kube-controller-manager."""

import contextlib
import itertools
import json
import secrets
import signal
import ssl
from collections.abc import Iterator
from typing import Any

from cluster import Failure, free_ports
from lib.checks import (
    REQUEST_ERRORS,
    HttpError,
    expect,
    expect_equal,
    expect_status,
    metric,
    open_url,
    request,
    wait_until,
)

from .lab import Lab

START_SECONDS = 300
CONTROLLERS = "deployment,replicaset,garbagecollector,namespace,serviceaccount"


class ControlPlane:
    def __init__(self, lab: Lab, etcd_servers: str, *flags: str) -> None:
        self.lab, self.flags, self.token = lab, flags, secrets.token_hex(16)
        [self.port] = free_ports(1)
        self.url = f"https://127.0.0.1:{self.port}"
        self.key, self.certificate, self.kubeconfig = (lab.files / name for name in ("key.pem", "certificate.pem", "kubeconfig"))
        subject = ["-subj", "/CN=kubernetes", "-addext", "subjectAltName=IP:127.0.0.1"]
        lab.output(["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", *subject, "-keyout", self.key, "-out", self.certificate])
        self.tls = ssl.create_default_context(cafile=self.certificate)
        (lab.files / "tokens.csv").write_text(f"{self.token},admin,admin,system:masters\n")
        configuration = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "test", "cluster": {"server": self.url, "certificate-authority": str(self.certificate)}}],
            "users": [{"name": "admin", "user": {"token": self.token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
            "current-context": "test",
        }
        self.kubeconfig.write_text(json.dumps(configuration))
        self.start_apiserver(etcd_servers)
        self.start_controllers()

    def start_apiserver(self, etcd_servers: str) -> None:
        options = {
            "etcd-servers": etcd_servers,
            "bind-address": "127.0.0.1",
            "advertise-address": "127.0.0.1",
            "secure-port": self.port,
            "tls-cert-file": self.certificate,
            "tls-private-key-file": self.key,
            "token-auth-file": self.lab.files / "tokens.csv",
            "authorization-mode": "RBAC",
            "service-account-issuer": self.url,
            "service-account-key-file": self.key,
            "service-account-signing-key-file": self.key,
            "service-cluster-ip-range": "10.0.0.0/24",
            # The reconciler rejects a loopback address.
            "endpoint-reconciler-type": "none",
        }
        program = self.lab.cache.program("kubernetes", "kube-apiserver")
        self.lab.start("apiserver", [program, *(f"--{name}={value}" for name, value in options.items()), *self.flags])
        self.wait_ready()

    def wait_ready(self) -> None:
        def is_ready() -> bool:
            expect(
                dict(self.lab.processes.children)["apiserver"].poll() is None,
                f"kube-apiserver exited:\n{self.lab.log('apiserver')[-1500:]}",
            )
            return bool(self.call("/readyz") == "ok" and self.call("/api/v1/namespaces/default"))

        wait_until("kube-apiserver is ready", is_ready, START_SECONDS)

    def start_controllers(self) -> None:
        program = self.lab.cache.program("kubernetes", "kube-controller-manager")
        flags = [f"--kubeconfig={self.kubeconfig}", "--bind-address=127.0.0.1", "--secure-port=0", f"--controllers={CONTROLLERS}"]
        self.lab.start("controllers", [program, *flags, "--leader-elect=false"])

    def kill(self, name: str) -> None:
        self.lab.processes.stop(name, signal.SIGKILL)

    def call(self, path: str, method: str = "GET", body: object = None) -> Any:
        return request(self.url + path, method, body, {"Authorization": f"Bearer {self.token}"}, self.tls)

    def kubectl(self, *arguments: str, stdin: str = "") -> str:
        return self.lab.output([self.lab.cache.program("kubernetes", "kubectl"), "--kubeconfig", self.kubeconfig, *arguments], stdin)

    @contextlib.contextmanager
    def watch(self, path: str, resource_version: str) -> Iterator[Iterator[Any]]:
        url = f"{self.url}{path}?watch=true&resourceVersion={resource_version}"
        with open_url(url, headers={"Authorization": f"Bearer {self.token}"}, tls=self.tls) as response:
            yield map(json.loads, response)

    def create(self, path: str, name: str, **fields: object) -> Any:
        """Creates an object. As a controller would, it retries after an error, and then accepts that the object exists."""
        body = {"metadata": {"name": name}, **fields}
        try:
            return self.call(path, "POST", body)
        except HttpError as error:
            if error.status < 500 or not self.lab.kills_leader:
                raise

        def exists() -> Any:
            with contextlib.suppress(*REQUEST_ERRORS):
                self.call(path, "POST", body)
            return self.call(f"{path}/{name}")

        return wait_until(f"{name} is created", exists)

    def items(self, path: str) -> list[Any]:
        return list(self.call(path)["items"])

    def is_gone(self, path: str) -> bool:
        try:
            self.call(path)
        except HttpError as error:
            return error.status == 404
        return False

    def deploy(self, namespace: str, name: str, replicas: int) -> None:
        self.kubectl("-n", namespace, "create", "deployment", name, "--image=none", f"--replicas={replicas}")
        self.wait_for_pods(namespace, replicas)

    def scale(self, namespace: str, name: str, replicas: int) -> None:
        scale = {"metadata": {"name": name, "namespace": namespace}, "spec": {"replicas": replicas}}
        wait_until(f"{name} is scaled", lambda: self.call(f"/apis/apps/v1/namespaces/{namespace}/deployments/{name}/scale", "PUT", scale))
        self.wait_for_pods(namespace, replicas)

    def wait_for_pods(self, namespace: str, count: int) -> None:
        wait_until(f"{namespace} has {count} pods", lambda: len(self.items(collection(namespace, "pods"))) == count)


def collection(namespace: str, resource: str) -> str:
    return f"/api/v1/namespaces/{namespace}/{resource}"


def version(item: Any) -> str:
    return str(item["metadata"]["resourceVersion"])


def names(items: list[Any]) -> list[str]:
    return [item["metadata"]["name"] for item in items]


CONFIGMAPS = collection("shop", "configmaps")


def lists_and_watches(lab: Lab, plane: ControlPlane) -> None:
    start = version(plane.call(CONFIGMAPS))
    with plane.watch(CONFIGMAPS, start) as events:
        created = [plane.create(CONFIGMAPS, f"c{number:03}", data={"n": "x" * 2000}) for number in range(60)]
        with lab.leader_down():
            created += [plane.create(CONFIGMAPS, f"c{number:03}", data={"n": "x" * 2000}) for number in range(60, 120)]
        delivered = [(event["type"], event["object"]) for event in itertools.islice(events, len(created))]
    expect_equal(delivered, [("ADDED", item) for item in created], "the events of the watch")

    page = plane.call(f"{CONFIGMAPS}?limit=50")
    expect_equal(page["metadata"]["remainingItemCount"], 70, "the items after the first page")
    plane.create(CONFIGMAPS, "later")
    listed = page["items"]
    while token := page["metadata"].get("continue"):
        page = plane.call(f"{CONFIGMAPS}?limit=50&continue={token}")
        listed += page["items"]
    expect_equal(names(listed), names(created), "the pages of one list")


def conflicts(plane: ControlPlane) -> None:
    item = plane.call(f"{CONFIGMAPS}/c000")
    plane.call(f"{CONFIGMAPS}/c000", "PUT", item | {"data": {"n": "first"}})
    expect_status(409, "an update of an old version", lambda: plane.call(f"{CONFIGMAPS}/c000", "PUT", item | {"data": {"n": "second"}}))
    expect_status(409, "a second creation", lambda: plane.call(CONFIGMAPS, "POST", {"metadata": {"name": "c000"}}))
    precondition = {"preconditions": {"resourceVersion": version(item)}}
    expect_status(409, "a deletion of an old version", lambda: plane.call(f"{CONFIGMAPS}/c000", "DELETE", precondition))


def custom_resources(plane: ControlPlane) -> None:
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    versions = [{"name": "v1", "served": True, "storage": True, "schema": schema}]
    definition = {"group": "example.com", "scope": "Namespaced", "names": {"plural": "widgets", "kind": "Widget"}, "versions": versions}
    definitions, widgets = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", "/apis/example.com/v1/namespaces/shop/widgets"
    plane.create(definitions, "widgets.example.com", spec=definition)
    wait_until("widgets are served", lambda: plane.call(widgets))
    widget = plane.create(widgets, "one", apiVersion="example.com/v1", kind="Widget", spec={"size": 3})
    expect_equal(plane.items(widgets), [widget], "the widgets")
    plane.call(f"{definitions}/widgets.example.com", "DELETE")
    wait_until("the definition is gone", lambda: plane.is_gone(f"{definitions}/widgets.example.com"))
    expect_equal(plane.lab.store.prefix("/registry/example.com/").get("kvs"), None, "the stored widgets")


def consistent_reads(plane: ControlPlane) -> None:
    """A list of a quiet resource is served from the cache only after the store has answered a progress request."""

    def reads(*labels: str) -> float:
        return metric(plane.call("/metrics"), "apiserver_watch_cache_consistent_read_total", 'resource="secrets"', *labels)

    before, before_cached = reads(), reads('fallback="false"', 'success="true"')
    for number in range(10):
        secret = plane.create(collection("shop", "secrets"), f"s{number}")
        other = plane.create(CONFIGMAPS, f"other{number}")
        listing = plane.call(collection("shop", "secrets"))
        expect(
            names(listing["items"])[-1:] == names([secret]) and int(version(listing)) >= int(version(other)), "a consistent list is stale"
        )
    expect_equal(
        (reads() - before, reads('fallback="false"', 'success="true"') - before_cached), (10, 10), "lists, and those from the watch cache"
    )


def compaction(lab: Lab, plane: ControlPlane, old_version: str) -> None:
    def is_expired() -> bool:
        try:
            plane.call(f"{CONFIGMAPS}?resourceVersion={old_version}&resourceVersionMatch=Exact")
        except HttpError as error:
            return error.status == 410
        return False

    wait_until("a list at a compacted revision gets 410", is_expired)
    try:
        lab.store.prefix("/registry/", revision=old_version, count_only=True)
    except HttpError as error:
        expect("required revision has been compacted" in error.body, f"a read of compacted history: {error}")
    else:
        raise Failure("the store still has the history that kube-apiserver compacted")


def run(lab: Lab, *etcd_flags: str) -> None:
    lab.step("starting the control plane")
    plane = ControlPlane(
        lab, lab.store.endpoints(), "--etcd-compaction-interval=20s", "--event-ttl=15s", "--lease-reuse-duration-seconds=1", *etcd_flags
    )
    namespace = plane.create("/api/v1/namespaces", "shop")
    lab.step("lists, watches and conflicts")
    lists_and_watches(lab, plane)
    conflicts(plane)
    event = plane.create(collection("shop", "events"), "note", involvedObject={"namespace": "shop"})
    expect(lab.store.prefix("/registry/events/shop/note")["kvs"][0].get("lease"), "the event has no lease")
    lab.step("a custom resource")
    custom_resources(plane)
    lab.step("a Deployment")
    plane.deploy("shop", "web", 3)
    with lab.leader_down():
        plane.scale("shop", "web", 6)
    plane.kubectl("-n", "shop", "delete", "deployment", "web")
    plane.wait_for_pods("shop", 0)
    # kube-apiserver does not trust the progress notifications of Debian's etcd 3.4.23.
    if lab.quorate:
        lab.step("consistent reads from the watch cache")
        consistent_reads(plane)
    lab.step("event TTL and compaction")
    wait_until("the event has expired", lambda: plane.is_gone(f"{collection('shop', 'events')}/{event['metadata']['name']}"))
    compaction(lab, plane, version(namespace))
    lab.step("restarting kube-apiserver without its watch cache")
    before = plane.items(CONFIGMAPS)
    plane.kill("apiserver")
    plane.flags = ("--watch-cache=false", *etcd_flags)
    plane.start_apiserver(lab.store.endpoints())
    expect_equal(plane.items(CONFIGMAPS), before, "the ConfigMaps after the restart")
    plane.call(CONFIGMAPS, "DELETE")
    lists_and_watches(lab, plane)
