"""A Kubernetes cluster that kubeadm creates: control plane nodes, each with a stacked etcd member."""

import functools
import ipaddress
import secrets
from pathlib import Path
from typing import Any

from lib.docker import docker
from lib.install import Cache

from .images import CONTROL_PLANE, REGISTRY, Images
from .machine import Machine

API_VERSION = "kubeadm.k8s.io/v1beta4"
ETCD_TAG = "3.5.16"
# kubeadm chooses etcd's flags by the version in the tag.
REPLACEMENT_TAG = "3.6.5-quorate.1"
UPGRADE_TAG = "3.6.5-quorate.2"
# The checks are about the host's kernel and the registry.
REGISTRATION = {"imagePullPolicy": "Never", "ignorePreflightErrors": ["all"], "taints": []}
KUBELET = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    "cgroupDriver": "cgroupfs",
    "cgroupsPerQOS": False,
    "enforceNodeAllocatable": ["none"],
    "failSwapOn": False,
    "makeIPTablesUtilChains": False,
    "imageGCHighThresholdPercent": 100,
    "evictionHard": {"nodefs.available": "0%", "imagefs.available": "0%"},
}


class Cluster:
    """Every machine can read the folder `shared`. The first machine has the control plane's endpoint."""

    def __init__(self, images: Images, cache: Cache, quorate: Path | None, shared: Path, logs: Path) -> None:
        self.images, self.cache, self.quorate, self.shared, self.logs = (images, cache, quorate, shared, logs)
        self.machines: list[Machine] = []
        self.booted = 0
        self.certificate_key = secrets.token_hex(32)
        self.token = f"{secrets.token_hex(3)}.{secrets.token_hex(8)}"

    @property
    def first(self) -> Machine:
        return self.machines[0]

    @functools.cached_property
    def version(self) -> str:
        return self.first.run("kubeadm version --output short").split("-")[0]

    @functools.cached_property
    def archived_images(self) -> dict[str, str]:
        """Saves the images in the shared folder. Maps each name on a machine to its Docker image."""
        names = ["pause:test", f"etcd:{ETCD_TAG}", *(f"{name}:{self.version}" for name in CONTROL_PLANE)]
        images = dict.fromkeys(names, self.images.kubernetes(self.cache))
        if self.quorate:
            image, replacement = self.images.quorate(self.quorate, self.cache)
            images |= {"quorate:test": image, f"quorate/etcd:{REPLACEMENT_TAG}": replacement, f"quorate/etcd:{UPGRADE_TAG}": replacement}
        docker("save", "--output", self.shared / "images.tar", *set(images.values()))
        return images

    def boot(self) -> Machine:
        """Starts a machine that has all images and Quorate's command line."""
        self.booted += 1
        machine = Machine(self.images.engine, f"cp{self.booted}", self.logs)
        self.machines.append(machine)
        machine.boot(self.images.base, self.cache.folder, self.shared)
        tags = [f"ctr images tag docker.io/library/{image} {REGISTRY}/{name}" for name, image in self.archived_images.items()]
        machine.run("\n".join(["ctr images import /opt/shared/images.tar", *tags]))
        if self.quorate:
            docker("cp", "--follow-link", self.quorate, f"{machine.container}:/usr/local/bin/quorate")
        return machine

    def init(self, machine: Machine) -> None:
        node = {
            "apiVersion": API_VERSION,
            "kind": "InitConfiguration",
            "nodeRegistration": REGISTRATION,
            "bootstrapTokens": [{"token": self.token}],
            "certificateKey": self.certificate_key,
        }
        cluster = {
            "apiVersion": API_VERSION,
            "kind": "ClusterConfiguration",
            "kubernetesVersion": self.version,
            "controlPlaneEndpoint": machine.address,
            "imageRepository": REGISTRY,
            "etcd": {"local": {"imageTag": ETCD_TAG}},
            "dns": {"disabled": True},
            "proxy": {"disabled": True},
        }
        machine.write("kubeadm.yaml", node, cluster, KUBELET | {"clusterDNS": [machine.address]})
        machine.run("kubeadm init --config kubeadm.yaml --upload-certs")

    def join(self, machine: Machine) -> None:
        discovery = {"apiServerEndpoint": f"{self.first.address}:6443", "token": self.token, "unsafeSkipCAVerification": True}
        node = {
            "apiVersion": API_VERSION,
            "kind": "JoinConfiguration",
            "nodeRegistration": REGISTRATION,
            "discovery": {"bootstrapToken": discovery},
            "controlPlane": {"certificateKey": self.certificate_key},
        }
        machine.write("kubeadm.yaml", node)
        machine.run("kubeadm join --config kubeadm.yaml")

    def discard(self, machine: Machine) -> None:
        machine.save_logs()
        docker("rm", "--force", "--volumes", machine.container)
        self.machines.remove(machine)
        self.first.eventually(f"kubectl delete node {machine.name} --ignore-not-found")

    def connect_pods(self) -> None:
        """Gives each machine a range for its pods. The ranges are in Docker's subnet, because Docker drops other packets."""
        subnet = docker("network", "inspect", "--format", "{{(index .IPAM.Config 0).Subnet}}", self.images.engine.name)
        ranges = dict(zip(self.machines, list(ipaddress.ip_network(subnet).subnets(prefixlen_diff=3))[1:], strict=False))
        for machine, own in ranges.items():
            addresses = {"type": "host-local", "subnet": str(own), "routes": [{"dst": "0.0.0.0/0"}]}
            network = {"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "ptp", "ipam": addresses}]}
            machine.write("/etc/cni/net.d/pods.conflist", network)
            machine.run("\n".join(f"ip route replace {pods} via {other.address}" for other, pods in ranges.items() if other != machine))

    def containers(self, selection: str) -> dict[str, Any]:
        """The status of each selected pod's container, by the pod's name."""
        pods = self.first.json(f"kubectl get pods --output json {selection}")["items"]
        return {pod["metadata"]["name"]: status for pod in pods for status in pod["status"].get("containerStatuses", [])}

    def save_logs(self) -> None:
        for machine in self.machines:
            machine.save_logs()
