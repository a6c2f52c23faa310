"""The steps that operate the stacked members. Each leaves three healthy control plane nodes."""

import difflib
import json
import re
import shlex
from typing import Any

from cluster import ROOT, say
from lib.checks import expect, expect_equal, metric

from .images import REGISTRY
from .kubeadm import ETCD_TAG, REPLACEMENT_TAG, UPGRADE_TAG, Cluster
from .machine import Machine, wait_until

MANUAL = ROOT / "docs" / "start" / "install.md"
MANIFEST = "/etc/kubernetes/manifests/etcd.yaml"
ETCD_FILES = "find /var/lib/etcd/member -type f -exec sha256sum {} + | sort"
RETIRE = "quorate migrate --from /var/lib/etcd --retire-etcd"


def manual_block(words: str) -> str:
    blocks: list[str] = re.findall(r"^```sh\n(.*?)^```", MANUAL.read_text(), re.MULTILINE | re.DOTALL)
    found = [block for block in blocks if words in block]
    expect(len(found) == 1, f"exactly one block of {MANUAL.name} must contain '{words}', but {len(found)} do")
    return found[0]


def kubectl(machine: Machine) -> str:
    """kubectl for this machine's kube-apiserver, which uses only this machine's member."""
    return f"kubectl --server https://{machine.address}:6443 --request-timeout 30s"


def records(machine: Machine) -> list[Any]:
    """The test's Secrets and Events as they are stored, with their revisions and leases."""
    listings = (machine.json(f"etcdctl get --prefix /registry/{kind} --write-out json") for kind in ("secrets/shop/", "events/shop/note"))
    return [record for listing in listings for record in listing["kvs"]]


def write(machine: Machine, phase: str) -> None:
    create = f"kubectl create secret generic {phase}-{machine.name} --from-literal phase={phase} --dry-run=client --output json"
    machine.eventually(f"{create} | {kubectl(machine)} --namespace shop apply --validate=false --filename -")


def ready_container(machine: Machine) -> Any:
    """Waits until the member's pod passes the kubelet's probes. Returns the status of its container."""

    def status() -> Any:
        pod = machine.json(f"kubectl --namespace kube-system get pod etcd-{machine.name} --output json")
        found = pod["status"].get("containerStatuses", [{}])[0]
        # The API can still have the pod of an earlier manifest, or the status of an earlier container.
        if found.get("ready") and pod["spec"]["containers"][0]["image"] == image(machine):
            return found if container_id(found) in machine.run("ctr tasks list --quiet") else None
        return None

    return wait_until(f"the pod etcd-{machine.name} is ready", status)


def container_id(status: Any) -> str:
    return str(status["containerID"]).removeprefix("containerd://")


def image(machine: Machine) -> str:
    return machine.run(f"sed -n 's/ *image: //p' {MANIFEST}")


def expect_healthy(cluster: Cluster, phase: str) -> None:
    for machine in cluster.machines:
        ready_container(machine)
        machine.eventually(f"{kubectl(machine)} get --raw /readyz")
        # A failing liveness probe would take minutes to show.
        machine.eventually("curl --fail --silent --show-error http://127.0.0.1:2381/livez")
        write(machine, phase)
    cluster.first.eventually("etcdctl endpoint health --cluster")
    members = cluster.first.json("etcdctl member list --write-out json")["members"]
    expect_equal(
        sorted((one["name"], one["peerURLs"], one["clientURLs"], one.get("isLearner", False)) for one in members),
        [(one.name, [f"https://{one.address}:2380"], [f"https://{one.address}:2379"], False) for one in cluster.machines],
        "the members",
    )
    for machine in cluster.machines[1:]:
        expect_equal(records(machine), records(cluster.first), f"the records on {machine.name}")
    # The controllers create this ReplicaSet only if watches and leader election work.
    cluster.first.run(f"kubectl --namespace shop create deployment {phase} --image {REGISTRY}/pause:test --replicas 0")
    cluster.first.eventually(f"kubectl --namespace shop get replicasets --output name | grep /{phase}-")


def expect_kept(cluster: Cluster, before: list[Any]) -> None:
    after = records(cluster.first)
    expect_equal([record for record in before if record not in after], [], "the records that were lost or changed")


def metrics(machine: Machine) -> str:
    return machine.run("curl --fail --silent --show-error http://127.0.0.1:2381/metrics")


def runs_quorate(machine: Machine) -> bool:
    return "quorate_raft_is_leader" in metrics(machine)


def edit_configuration(cluster: Cluster, sed_script: str) -> None:
    editor = shlex.quote(f"sed -E -i '{sed_script}'")
    cluster.first.run(f"KUBE_EDITOR={editor} kubectl --namespace kube-system edit configmap kubeadm-config | grep edited")


def retire_etcd(machine: Machine) -> None:
    """Retires etcd while Quorate serves. etcd's data must be kept, and etcd must refuse to start."""
    expect(f"`{RETIRE}`" in MANUAL.read_text(), f"{MANUAL.name} must contain '{RETIRE}'")
    before = machine.run(ETCD_FILES)
    machine.run(RETIRE)
    after = machine.run(ETCD_FILES.replace("/member", "/member.retired"))
    expect_equal(after, before.replace("/member/", "/member.retired/"), f"etcd's retired files on {machine.name}")
    machine.run("test ! -e /var/lib/etcd/member/snap/db")
    # The exit code is not enough: etcd also fails because Quorate has its ports.
    output = machine.run("! timeout 30 etcd --data-dir /var/lib/etcd 2>&1")
    expect("both member and proxy directories exist" in output, f"etcd does not refuse its directory on {machine.name}: {output[-1000:]}")


def etcd(cluster: Cluster) -> None:
    """`kubeadm init` and `kubeadm join` create three control plane nodes with etcd; always runs"""
    first, *others = (cluster.boot() for _ in range(3))
    cluster.init(first)
    for machine in others:
        cluster.join(machine)
        say(f"    {machine.name} has joined")
    cluster.first.run("kubectl create namespace shop")
    event = {"apiVersion": "v1", "kind": "Event", "metadata": {"name": "note"}, "involvedObject": {"namespace": "shop"}}
    cluster.first.run("kubectl --namespace shop create --filename -", json.dumps(event))
    expect_healthy(cluster, "etcd")


def migrate(cluster: Cluster) -> None:
    """the manual's commands migrate each member, change only the image in etcd.yaml, and retire etcd"""
    before = records(cluster.first)
    expect(before[-1].get("lease"), "the Event has no lease")
    manifests = {machine: machine.run(f"cat {MANIFEST}") for machine in cluster.machines}
    cluster.first.run(manual_block("migrate --check"))
    for program in ("kube-apiserver", "etcd"):
        for machine in cluster.machines:
            machine.run(manual_block(f"while pgrep -x {program}"))
    etcd_files = {machine: machine.run(ETCD_FILES) for machine in cluster.machines}
    for machine in cluster.machines:
        machine.run(f"IMAGE={REGISTRY}/quorate/etcd:{REPLACEMENT_TAG}\n{manual_block('image: $IMAGE')}")
    expect_healthy(cluster, "migrate")
    expect_kept(cluster, before)
    expect(cluster.first.json(f"etcdctl lease timetolive {before[-1]['lease']:x} --write-out json")["ttl"] > 0, "the Event's lease is lost")
    for machine in cluster.machines:
        expect(runs_quorate(machine), f"{machine.name} still runs etcd")
        expect_equal(machine.run(ETCD_FILES), etcd_files[machine], f"etcd's files on {machine.name}")
        changes = difflib.ndiff(manifests[machine].splitlines(), machine.run(f"cat {MANIFEST}").splitlines())
        expect_equal([line.split()[1] for line in changes if line[0] in "+-"], ["image:"] * 2, f"the changes to {MANIFEST}")
        expect_equal(ready_container(machine)["restartCount"], 0, f"the restarts on {machine.name}")
        retire_etcd(machine)
    expect_healthy(cluster, "retire")
    expect_kept(cluster, before)
    edit_configuration(cluster, rf"s|( +)imageTag: {ETCD_TAG}|\1imageRepository: {REGISTRY}/quorate\n\1imageTag: {REPLACEMENT_TAG}|")


def failover(cluster: Cluster) -> None:
    """the leader is killed, and the kubelet restarts it with certificates that kubeadm has renewed"""
    before = records(cluster.first)
    leader = wait_until("a member leads", lambda: [one for one in cluster.machines if metric(metrics(one), "etcd_server_is_leader")])[0]
    leader.run("kubeadm certs renew etcd-server; kubeadm certs renew etcd-peer")
    leader.run(f"ctr tasks kill --signal SIGKILL {container_id(ready_container(leader))}")
    for machine in cluster.machines:
        if machine != leader:
            write(machine, "election")
    expect_healthy(cluster, "failover")
    expect_kept(cluster, before)


def replace(cluster: Cluster) -> None:
    """`kubeadm reset` removes a member, and `kubeadm join` adds one on a new machine"""
    before, old = records(cluster.first), cluster.machines[-1]
    old.run("kubeadm reset phase remove-etcd-member")
    # kubeadm only warns if the removal fails.
    expect(old.name not in cluster.first.run("etcdctl member list"), f"kubeadm has not removed {old.name}")
    cluster.discard(old)
    write(cluster.first, "removed")
    new = cluster.boot()
    cluster.join(new)
    expect_healthy(cluster, "replace")
    expect_kept(cluster, before)
    expect_equal(runs_quorate(new), runs_quorate(cluster.first), f"whether {new.name} runs Quorate")


def upgrade(cluster: Cluster) -> None:
    """`kubeadm upgrade node` writes each member's etcd.yaml again, with another tag of Quorate's image; implies `migrate`"""
    before = records(cluster.first)
    edit_configuration(cluster, f"s|{REPLACEMENT_TAG}|{UPGRADE_TAG}|")
    for machine in cluster.machines:
        machine.run("kubeadm upgrade node phase control-plane")
        expect_equal(image(machine), f"{REGISTRY}/quorate/etcd:{UPGRADE_TAG}", f"the image on {machine.name}")
    expect_healthy(cluster, "upgrade")
    expect_kept(cluster, before)
