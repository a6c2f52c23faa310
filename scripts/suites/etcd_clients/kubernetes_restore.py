"""Restores a control plane from the archive to the moment before a namespace was deleted, as docs/start/etcd.md describes."""

import time
from datetime import UTC, datetime, timedelta
from typing import Any

from cluster import NODES, Failure
from lib.checks import expect, expect_equal, expect_status, request, wait_until

from .kubernetes import CONFIGMAPS, ControlPlane, collection, names, version
from .lab import Lab
from .store import QuorateStore

SHOP = "/api/v1/namespaces/shop"
DEFAULT_CONFIGMAPS = collection("default", "configmaps")


def contents(plane: ControlPlane) -> list[Any]:
    """The namespace and its objects, with their UIDs and resource versions."""
    paths = (CONFIGMAPS, collection("shop", "secrets"), collection("shop", "pods"), "/apis/apps/v1/namespaces/shop/deployments")
    return [plane.call(SHOP), *(plane.items(path) for path in paths)]


def expect_restored(plane: ControlPlane, before: list[Any], lost: Any) -> None:
    expect_equal(contents(plane), before, "the restored namespace")
    listing = plane.call(DEFAULT_CONFIGMAPS)
    expect_equal(names(listing["items"]), ["updated"], "the ConfigMaps outside the namespace")
    expect(int(version(listing)) > int(version(lost)), f"the revision went back from {version(lost)} to {version(listing)}")
    with plane.watch(DEFAULT_CONFIGMAPS, version(lost)) as events:
        expect_equal(next(events)["object"].get("code"), 410, "a watch that resumes from a lost revision")
    expect_status(409, "an update of a lost version", lambda: plane.call(f"{DEFAULT_CONFIGMAPS}/updated", "PUT", lost))


def run(lab: Lab) -> None:
    store = lab.store
    if not isinstance(store, QuorateStore):
        raise Failure("only Quorate has an archive")
    (lab.files / "archive").mkdir()
    archive = f"file://{lab.files}/archive"
    lab.output([store.binary, "backup", "add", "main", archive, "--endpoint", store.endpoints()])
    lab.step("starting the control plane, and filling a namespace")
    plane = ControlPlane(lab, store.endpoints())
    plane.create("/api/v1/namespaces", "shop")
    plane.create(collection("shop", "secrets"), "password", stringData={"password": "swordfish"})
    plane.deploy("shop", "web", 3)
    wait_until("the Deployment has settled", lambda: plane.call("/apis/apps/v1/namespaces/shop/deployments/web")["status"].get("replicas") == 3)
    updated = plane.create(DEFAULT_CONFIGMAPS, "updated", data={"state": "before"})
    plane.create(CONFIGMAPS, "last-write", data={"state": "kept"})
    # Kubernetes records the time of a deletion in whole seconds.
    time.sleep(2)
    before = contents(plane)

    lab.step("deleting the namespace")
    deleted_at = datetime.fromisoformat(plane.call(SHOP, "DELETE")["metadata"]["deletionTimestamp"])
    moment = (deleted_at - timedelta(seconds=1)).astimezone(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
    wait_until("the namespace is gone", lambda: plane.is_gone(SHOP))
    plane.create(DEFAULT_CONFIGMAPS, "created-later")
    lost = plane.call(f"{DEFAULT_CONFIGMAPS}/updated", "PUT", updated | {"data": {"state": "after"}})
    wait_until("the deletion is archived", lambda: request(f"{store.urls[NODES[0]]}/v1/kv/marker?durability=offsite", "PUT", "x") is not None)

    lab.step(f"restoring to {moment}; kube-apiserver keeps running, as if it had been forgotten")
    plane.kill("controllers")
    store.wipe()
    lab.output([store.binary, "restore", "plan", "--from", archive, "--to-time", moment])
    lab.output([store.binary, "restore", "--from", archive, "--to-time", moment, *store.first_member_flags(), "--yes"])
    store.start_from_first_member()
    for path, expected in (("/api/v1/namespaces", "shop"), (CONFIGMAPS, "last-write"), (collection("shop", "secrets"), "password")):
        wait_for_cache(plane, path, expected)
    wait_until("the running kube-apiserver serves the restored objects", lambda: contents(plane) == before)
    expect_restored(plane, before, lost)

    lab.step("restarting the control plane")
    plane.kill("apiserver")
    plane.start_apiserver(store.endpoints())
    expect_restored(plane, before, lost)
    plane.start_controllers()
    plane.scale("shop", "web", 5)
    expect(set(names(before[3])) < set(names(plane.items(collection("shop", "pods")))), "the controllers replaced the restored pods")


def wait_for_cache(plane: ControlPlane, path: str, name: str) -> None:
    """Resource version 0 reads the watch cache without asking the store."""
    wait_until(f"the watch cache has {name} again", lambda: name in names(plane.items(f"{path}?resourceVersion=0")))
