"""etcdctl and a control plane over mTLS. The client certificate is like kubeadm's: from another CA, with only a Common Name."""

from cluster import NODES, Failure

from .etcdctl import Etcdctl
from .kubernetes import ControlPlane
from .lab import Lab
from .store import QuorateStore


def run(lab: Lab) -> None:
    store = lab.store
    if not isinstance(store, QuorateStore):
        raise Failure("the certificates are Quorate's")
    store.wipe()
    tls = lab.files / "tls"
    store.launcher.enable_tls(tls, *NODES)
    client_ca, certificate, key = tls / "client-ca.crt", tls / "client.crt", tls / "client.key"
    new_certificate = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes"]
    lab.output([*new_certificate, "-subj", "/CN=etcd-ca", "-keyout", tls / "client-ca.key", "-out", client_ca])
    client = ["-subj", "/CN=kube-apiserver-etcd-client", "-addext", "basicConstraints=CA:FALSE", "-addext", "extendedKeyUsage=clientAuth"]
    lab.output([*new_certificate, *client, "-CA", client_ca, "-CAkey", tls / "client-ca.key", "-keyout", key, "-out", certificate])
    store.launcher.flags += ["--tls-client-ca", client_ca]
    store.launcher.launch_all()
    endpoints = store.endpoints().replace("http://", "https://")

    lab.step("etcdctl")
    ctl = Etcdctl(lab, endpoints, f"--cacert={tls / 'ca.crt'}", f"--cert={certificate}", f"--key={key}")
    ctl.eventually("endpoint health --cluster")
    ctl.prints("put key value", "OK")
    Etcdctl(lab, endpoints, f"--cacert={tls / 'ca.crt'}", "--command-timeout=3s").fails("get key", "context deadline exceeded")
    lab.step("the control plane")
    plane = ControlPlane(lab, endpoints, f"--etcd-cafile={tls / 'ca.crt'}", f"--etcd-certfile={certificate}", f"--etcd-keyfile={key}")
    plane.create("/api/v1/namespaces", "shop")
    plane.deploy("shop", "web", 3)
