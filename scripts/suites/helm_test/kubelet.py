"""Replaces the kubelet and a volume provisioner in one namespace: runs pods as containers, probes them, and reports their status."""

import contextlib
import dataclasses
import subprocess
import threading
import time
import traceback
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any, Self

from lib.checks import WAIT_SECONDS, WAITER, HttpError, expect
from lib.docker import Docker, docker

from suites.etcd_clients.kubernetes import collection

from .container import Containers
from .control_plane import ScheduledControlPlane
from .probe import Probe

TICK_SECONDS = 0.5
RESTART_SECONDS = 2
FILE_UPDATE_SECONDS = 10


class Kubelet:
    def __init__(self, plane: ScheduledControlPlane, engine: Docker, namespace: str) -> None:
        self.plane, self.namespace = plane, namespace
        self.containers = Containers(plane, engine, namespace)
        self.workers: dict[str, PodWorker] = {}
        self.threads: list[threading.Thread] = []
        self.stopping = threading.Event()
        # What must not happen in any scenario, such as a failed liveness probe.
        self.errors: list[str] = []
        # The fewest pods that were ready at once since a scenario last set this.
        self.fewest_ready = 0
        self.wait_until = dataclasses.replace(WAITER, seconds=2 * WAIT_SECONDS, check=self.check).until

    def __enter__(self) -> Self:
        self.plane.create_restricted_namespace(self.namespace)
        self.spawn(self.run)
        return self

    def __exit__(self, failure: object, *_: object) -> None:
        self.stopping.set()
        for thread in self.threads:
            thread.join(WAIT_SECONDS)
        self.containers.docker.remove_containers()
        if not failure:
            self.check()
            # Frees the nodes for the next scenario.
            self.plane.call(f"/apis/apps/v1/namespaces/{self.namespace}/statefulsets", "DELETE")
            self.plane.call(collection(self.namespace, "pods"), "DELETE", {"gracePeriodSeconds": 0})

    def spawn(self, task: Callable[[], None]) -> None:
        def guarded() -> None:
            try:
                task()
            except Exception:  # noqa: BLE001 - the scenario's thread reports it
                self.errors.append(traceback.format_exc())

        thread = threading.Thread(target=guarded, daemon=True)
        thread.start()
        self.threads.append(thread)

    def check(self) -> None:
        expect(not self.errors, "\n".join(self.errors))

    def run(self) -> None:
        provisioned: set[str] = set()
        while not self.stopping.wait(TICK_SECONDS):
            for claim in self.plane.items(collection(self.namespace, "persistentvolumeclaims")):
                if claim["metadata"]["uid"] not in provisioned:
                    provisioned.add(claim["metadata"]["uid"])
                    self.provision(claim)
            for pod in self.plane.items(collection(self.namespace, "pods")):
                uid = pod["metadata"]["uid"]
                if uid not in self.workers and pod["spec"].get("nodeName"):
                    self.workers = self.workers | {uid: PodWorker(self, pod)}
                    self.spawn(self.workers[uid].run)
                if uid in self.workers and "deletionTimestamp" in pod["metadata"]:
                    self.workers[uid].is_deleted = True

    def provision(self, claim: Any) -> None:
        reference = {key: claim["metadata"][key] for key in ("namespace", "name", "uid")}
        spec = {"accessModes": claim["spec"]["accessModes"], "capacity": claim["spec"]["resources"]["requests"], "claimRef": reference}
        self.plane.create("/api/v1/persistentvolumes", reference["uid"], spec=spec | {"hostPath": {"path": "/unused"}})

    def pods(self) -> dict[str, "PodWorker"]:
        """The pods that are not being deleted, by name."""
        return {worker.name: worker for worker in self.workers.values() if not worker.is_deleted}

    def ready(self) -> list[str]:
        return sorted(name for name, worker in self.pods().items() if worker.is_ready)


class PodWorker:
    """Runs one pod, and restarts its container, until the pod is deleted."""

    def __init__(self, kubelet: Kubelet, pod: Any) -> None:
        self.kubelet, self.pod, self.name = kubelet, pod, str(pod["metadata"]["name"])
        [self.spec] = pod["spec"]["containers"]
        self.path = f"{collection(kubelet.namespace, 'pods')}/{self.name}"
        self.container = kubelet.containers.prefix + self.name
        self.log = kubelet.plane.lab.folder / f"{kubelet.namespace}-{len(kubelet.workers):02}-{self.name}.log"
        self.log.touch()
        self.is_deleted = self.is_ready = self.was_ready = False
        self.address, self.exits = "", 0

    def continues(self) -> bool:
        return not self.is_deleted and not self.kubelet.stopping.is_set()

    def run(self) -> None:
        while self.continues():
            self.kubelet.containers.update_files(self.pod)
            command = self.kubelet.containers.command(self.pod)
            with self.log.open("ab") as log:
                child = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
            self.supervise(child)
            self.report(ready=False)
            if child.poll() is not None:
                self.exits += 1
                expect(child.returncode < 125, f"the container of {self.name} did not run: {self.log.read_text()[-1500:]}")
                self.kubelet.stopping.wait(RESTART_SECONDS)
            elif self.is_deleted:
                self.terminate(child)
        if self.is_deleted:
            with contextlib.suppress(HttpError):
                options = {"gracePeriodSeconds": 0, "preconditions": {"uid": self.pod["metadata"]["uid"]}}
                self.kubelet.plane.call(self.path, "DELETE", options)

    def supervise(self, child: "subprocess.Popen[bytes]") -> None:
        """Probes the container until it exits or the pod is deleted."""
        self.address = ""
        while not self.address and child.poll() is None:
            time.sleep(TICK_SECONDS)
            self.address = docker(
                "inspect", "--format={{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}", self.container, check=False
            )
        startup, liveness, readiness = (
            Probe(self.spec, kind, self.address) for kind in ("startupProbe", "livenessProbe", "readinessProbe")
        )
        files_updated = time.monotonic()
        while self.continues() and child.poll() is None:
            for probe in (liveness, readiness) if startup.has_passed else (startup,):
                probe.run_if_due()
            expect(not startup.has_failed and not liveness.has_failed, f"the startup or liveness probe of {self.name} failed")
            if (ready := readiness.has_passed and not readiness.has_failed) != self.is_ready:
                self.report(ready)
            if time.monotonic() > files_updated + FILE_UPDATE_SECONDS:
                self.refresh_files()
                files_updated = time.monotonic()
            time.sleep(TICK_SECONDS)

    def refresh_files(self) -> None:
        """A running pod keeps the files of a deleted ConfigMap. `helm uninstall` deletes that before the pod."""
        try:
            self.kubelet.containers.update_files(self.pod)
        except HttpError as error:
            if error.status != 404:
                raise

    def terminate(self, child: "subprocess.Popen[bytes]") -> None:
        if hook := self.spec.get("lifecycle", {}).get("preStop"):
            # A container that cannot join exits at any moment. One that has served must run its hook.
            docker("exec", self.container, *hook["exec"]["command"], check=self.was_ready)
        docker("stop", "--time", self.pod["spec"]["terminationGracePeriodSeconds"], self.container, check=False)
        code = child.wait(WAIT_SECONDS)
        expect(code == 0 or not self.was_ready, f"{self.name} exited with {code} after SIGTERM; see {self.log}")

    def report(self, ready: bool) -> None:
        self.was_ready, self.is_ready = self.is_ready, ready
        self.kubelet.fewest_ready = min(self.kubelet.fewest_ready, len(self.kubelet.ready()))
        now = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
        conditions = [{"type": kind, "status": str(ready), "lastTransitionTime": now} for kind in ("Ready", "ContainersReady")]
        status: dict[str, Any] = {"phase": "Running", "conditions": conditions}
        if ready:
            status |= {"podIP": self.address, "podIPs": [{"$patch": "replace"}, {"ip": self.address}]}
        self.kubelet.plane.patch(f"{self.path}/status", {"status": status})
