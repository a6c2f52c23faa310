"""Moves a cluster from etcd to Quorate and back with etcd's restore procedure, and compares its content at each step."""

import base64
import json
import random
import shutil
from pathlib import Path
from typing import Any

from cluster import NODES, Failure
from lib.checks import HttpError, expect, expect_equal, wait_until

from .deployment import DeployedStore, DeploymentLauncher
from .kubernetes import CONFIGMAPS, ControlPlane, collection, names
from .lab import Lab
from .store import encoded, prefix_range

ALL_KEYS = {"key": encoded("\0"), "range_end": encoded("\0")}
VALUE_BYTES = (0, 1, 100, 100, 900, 2_100, 5_000, 40_000)


def tool(lab: Lab, name: str) -> Path:
    return lab.cache.program("etcd-3.5", name)


def save(lab: Lab) -> Path:
    store, file = lab.deployed_store(), lab.files / "saved.db"
    user = ["--user", f"root:{store.root_password}"] if store.root_password else []
    # etcd saves what the member has applied, and the scenario writes through this one.
    lab.output([tool(lab, "etcdctl"), "--endpoints", store.urls[NODES[0]], *user, "snapshot", "save", file])
    return file


def restore(lab: Lab, file: Path, to_etcd: bool, *flags: str) -> None:
    """etcd's procedure: stop all members, restore the file on each, and start them with their flags."""
    lab.step(f"restoring {file.name} for {'etcd' if to_etcd else 'Quorate'} {' '.join(flags)}")
    launcher = lab.store.launcher
    if not isinstance(launcher, DeploymentLauncher) or not lab.quorate:
        raise Failure("this scenario needs Quorate with etcd's flags")
    for name in NODES:
        launcher.stop(name)
    for node in launcher.nodes.values():
        shutil.rmtree(node.data)
        member = ["--name", node.name, "--data-dir", node.data, "--initial-advertise-peer-urls", f"http://{node.peer}"]
        lab.output([tool(lab, "etcdutl"), "snapshot", "restore", file, *member, "--initial-cluster", launcher.initial_cluster(), *flags])
    launcher.binary, launcher.subcommand = (tool(lab, "etcd"), []) if to_etcd else (lab.quorate, ["etcd"])
    launcher.start(*NODES)


def revision(store: DeployedStore) -> int:
    return int(store.prefix("none")["header"]["revision"])


def keys_at(store: DeployedStore, at: int = 0) -> list[Any]:
    return list(store.gateway("kv/range", {**ALL_KEYS, "revision": at}).get("kvs", []))


def content(store: DeployedStore) -> dict[str, Any]:
    """Keys, leases, users and roles, each under a name for messages."""
    found = {f"key {record['key']}": record for record in keys_at(store)}
    for listed in store.gateway("lease/leases", {}).get("leases", []):
        lease = store.gateway("lease/timetolive", {"ID": listed["ID"], "keys": True})
        found[f"lease {listed['ID']}"] = (lease["grantedTTL"], sorted(lease.get("keys", [])))
    for name in store.gateway("auth/user/list", {})["users"]:
        found[f"user {name}"] = store.gateway("auth/user/get", {"name": name}).get("roles")
    for name in store.gateway("auth/role/list", {})["roles"]:
        # root has every permission, which only etcd 3.6 and Quorate list.
        found[f"role {name}"] = name == "root" or store.gateway("auth/role/get", {"role": name}).get("perm")
    return found


class Workload:
    def __init__(self, store: DeployedStore, seed: int) -> None:
        self.store, self.random = store, random.Random(seed)
        self.passwords: dict[str, str] = {}
        self.leases: list[int] = []

    def write(self) -> None:
        """Adds a user and leases, and changes many keys."""
        name = f"user{len(self.passwords)}"
        self.passwords[name] = self.store.add_user(name, f"k{len(self.passwords)}")
        for _ in range(3):
            self.leases.append(self.random.randrange(1, 1 << 63))
            self.store.gateway("lease/grant", {"ID": str(self.leases[-1]), "TTL": self.random.randrange(3_000, 9_000)})
        for _ in range(8):
            self.store.gateway("kv/txn", {"success": [self.change(f"k{key}") for key in self.random.sample(range(400), 100)]})
        self.store.gateway("lease/revoke", {"ID": str(self.leases.pop(self.random.randrange(len(self.leases))))})
        self.store.gateway("kv/deleterange", prefix_range(f"k{self.random.randrange(10, 40)}"))

    def change(self, key: str) -> dict[str, Any]:
        if self.random.random() < 0.2:
            return {"request_delete_range": {"key": encoded(key)}}
        value = base64.b64encode(self.random.randbytes(self.random.choice(VALUE_BYTES))).decode()
        lease = self.random.choice(self.leases) if self.random.random() < 0.2 else 0
        return {"request_put": {"key": encoded(key), "value": value, "lease": str(lease)}}

    def expect_content(self, expected: dict[str, Any]) -> None:
        found = content(self.store)
        for name in sorted(expected | found):
            expect_equal(found.get(name), expected.get(name), name)
        for name, password in self.passwords.items():
            self.store.gateway("auth/authenticate", {"name": name, "password": password})


def expect_compacted(store: DeployedStore, at: int) -> None:
    try:
        keys_at(store, at)
    except HttpError as error:
        expect("has been compacted" in error.body, f"a read of revision {at}: {error}")
    else:
        raise Failure(f"revision {at} is not compacted")


def run(lab: Lab) -> None:
    store = lab.deployed_store()
    workload = Workload(store, lab.seed)
    restore(lab, save(lab), True)
    # The first file is etcd's, and the others are Quorate's.
    for flags in ((), (), ("--bump-revision=1000", "--mark-compacted")):
        workload.write()
        file, saved = save(lab), content(store)
        lost = store.gateway("kv/put", {"key": encoded("lost")})["header"]
        restore(lab, file, False, *flags)
        workload.expect_content(saved)
        expect_compacted(store, int(lost["revision"]))
        expect(store.prefix("none")["header"]["cluster_id"] != lost["cluster_id"], "the cluster id has not changed")
    log = (lab.folder / "store" / f"{NODES[0]}.log").read_text()
    expect_equal(log.count("etcd has changed this database"), 1, "the restores without Quorate's own data")

    workload.write()
    last = revision(store)
    store.gateway("kv/compaction", {"revision": last - 5})
    file, saved, history = save(lab), content(store), [keys_at(store, at) for at in range(last - 5, last)]
    status = json.loads(lab.output([tool(lab, "etcdutl"), "snapshot", "status", file, "-w", "json"]))
    expect_equal(status["revision"], last, "the revision of the snapshot")
    restore(lab, file, True)
    workload.expect_content(saved)
    expect_equal(revision(store), last, "etcd's revision")
    expect_equal([keys_at(store, at) for at in range(last - 5, last)], history, "the history")
    expect_compacted(store, last - 6)

    lab.step("etcd writes, and compacts the pages that Quorate wrote")
    workload.write()
    saved = content(store)
    store.gateway("kv/compaction", {"revision": revision(store), "physical": True})
    lab.output([tool(lab, "etcdutl"), "snapshot", "status", save(lab)])
    workload.expect_content(saved)


def run_forced(lab: Lab) -> None:
    """`--force-new-cluster` exits beside a running majority, and recovers the data once that has stopped."""
    store, name = lab.deployed_store(), NODES[0]
    launcher, flags = store.launcher, [*store.launcher.nodes[name].launch_flags, "--force-new-cluster"]
    store.gateway("kv/put", {"key": encoded("kept")})
    before = keys_at(store)
    launcher.stop(name)
    launcher.launch(name, *flags)
    expect_equal(wait_until("the member exits", launcher.process(name).poll), 1, "the exit code beside a majority")
    for member in NODES:
        launcher.stop(member)
    launcher.start(name)
    expect_equal((keys_at(store), len(store.gateway("cluster/member/list", {})["members"])), (before, 1), "the keys and members")


def run_kubernetes(lab: Lab) -> None:
    restore(lab, save(lab), True)
    plane = ControlPlane(lab, lab.store.endpoints())
    plane.create("/api/v1/namespaces", "shop")
    plane.deploy("shop", "web", 1)
    paths = (CONFIGMAPS, collection("shop", "secrets"), collection("shop", "pods"))
    for replicas, to_etcd in enumerate((False, False, True), start=2):
        plane.create(CONFIGMAPS, f"kept{replicas}", data={"n": "x" * 5_000})
        plane.create(collection("shop", "secrets"), f"kept{replicas}", stringData={"n": str(replicas)})
        plane.kill("controllers")
        before = [plane.items(path) for path in paths]
        # A linearizable read, so that the member has applied these objects.
        wait_until("the first member is current", lambda: lab.store.prefix("none"))
        file = save(lab)
        plane.create(CONFIGMAPS, "lost")
        plane.kill("apiserver")
        restore(lab, file, to_etcd)
        plane.start_apiserver(lab.store.endpoints())
        expect_equal([plane.items(path) for path in paths], before, "the objects, with their UIDs and resource versions")
        plane.start_controllers()
        plane.scale("shop", "web", replicas)
        expect(set(names(before[2])) < set(names(plane.items(paths[2]))), "the controllers replaced the restored pods")
