"""The Helm chart under the kubelets, with local volumes and CoreDNS. The commands are those of the manual."""

import json
from typing import Any

from cluster import say
from lib.checks import expect_equal

from suites.helm_test.release import TEST_VALUES, manual_block

from .images import REGISTRY
from .kubeadm import Cluster
from .machine import Machine, wait_until

PODS = ("quorate-0", "quorate-1", "quorate-2")
COREFILE = """cluster.local {{
    bind {address}
    kubernetes {{
        kubeconfig /etc/kubernetes/admin.conf kubernetes-admin@kubernetes
    }}
    cache 30
}}
"""
VALUES: dict[str, Any] = TEST_VALUES | {
    "image": {"repository": f"{REGISTRY}/quorate", "tag": "test", "pullPolicy": "Never"},
    "persistence": {"storageClass": "local"},
    "spread": {"nodes": "required"},
    "tls": {"enabled": True, "clientAuth": True},
}


def add_volume(machine: Machine, name: str) -> None:
    on_machine = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [machine.name]}]}
    spec = {
        "storageClassName": "local",
        "capacity": {"storage": "20Gi"},
        "accessModes": ["ReadWriteOnce"],
        "local": {"path": f"/var/local/{name}"},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [on_machine]}},
    }
    volume = {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": f"{machine.name}-{name}"}, "spec": spec}
    machine.run(f"mkdir /var/local/{name}; kubectl create --filename -", json.dumps(volume))


def prepare(cluster: Cluster) -> None:
    first = cluster.first
    cluster.connect_pods()
    first.run("cat >Corefile; coredns >/var/log/coredns.log 2>&1 &", COREFILE.format(address=first.address))
    first.run("kubectl label namespace default pod-security.kubernetes.io/enforce=restricted")
    storage = {"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "local"}}
    binding = {"provisioner": "kubernetes.io/no-provisioner", "volumeBindingMode": "WaitForFirstConsumer"}
    first.run("kubectl create --filename -", json.dumps(storage | binding))
    for machine in cluster.machines:
        for name in ("a", "b"):
            add_volume(machine, name)


def expect_data(first: Machine) -> dict[str, int]:
    """Waits until the pods are the voters, and reads a key from each. Returns the members' ids."""

    def ids() -> dict[str, int] | None:
        first.run(f"kubectl wait --for=condition=Ready pod {' '.join(PODS)}")
        members = first.json("kubectl exec quorate-0 -- quorate member list --output json")["members"]
        is_settled = sorted((one["name"], one["role"]) for one in members) == [(pod, "voter") for pod in PODS]
        return {one["name"]: one["id"] for one in members} if is_settled else None

    found = wait_until("all pods are ready voters", ids)
    for pod in PODS:
        expect_equal(first.run(f"kubectl exec {pod} -- quorate get greeting --timeout 60s"), "hello", f"the value on {pod}")
    return found


def run(cluster: Cluster) -> None:
    """the Helm chart with mTLS: an installation, a rolling update and a lost volume"""
    first = cluster.first
    prepare(cluster)
    say("    installing")
    first.write("values.yaml", VALUES)
    first.run(manual_block("quorate tls init"))
    first.run('helm install quorate "$CHART" --values values.yaml --wait')
    first.run("kubectl exec quorate-0 -- quorate put greeting hello --timeout 60s")
    before = expect_data(first)

    say("    a rolling update")
    first.write("values.yaml", VALUES | {"bootstrap": False, "config": VALUES["config"] | {"log_format": "json"}})
    first.run(manual_block('helm upgrade quorate "$CHART" --values'))
    expect_equal(expect_data(first), before, "the members after the update")

    say("    losing a volume")
    first.run("POD=quorate-1\n" + manual_block('delete pvc "data-$POD"'))
    expect_equal([pod for pod, new in expect_data(first).items() if new != before[pod]], ["quorate-1"], "the members with a new id")
    containers = cluster.containers("--selector app.kubernetes.io/instance=quorate")
    expect_equal([status["restartCount"] for status in containers.values()], [0] * len(PODS), "the restarts of the pods")
