"""A control plane that schedules StatefulSets onto nodes in three zones. The nodes exist only as objects."""

from typing import Any

from lib.checks import request, wait_until

from suites.etcd_clients.kubernetes import ControlPlane
from suites.etcd_clients.lab import Lab

CONTROLLERS = "statefulset,disruption,endpointslice,persistentvolume-binder,pvc-protection,garbagecollector,serviceaccount"
ZONE_LABEL = "topology.kubernetes.io/zone"
# Uneven, so that a spread over the nodes is not yet a spread over the zones.
NODES = {"a1": "a", "a2": "a", "a3": "a", "a4": "a", "b1": "b", "b2": "b", "c1": "c", "c2": "c"}
# The test's definitions of these kinds accept any fields.
CUSTOM_KINDS = {"Certificate": "cert-manager.io", "PodMonitor": "monitoring.coreos.com", "PrometheusRule": "monitoring.coreos.com"}


class ScheduledControlPlane(ControlPlane):
    def __init__(self, lab: Lab) -> None:
        flags = ("--feature-gates=PodTopologyLabelsAdmission=true", "--disable-admission-plugins=TaintNodesByCondition")
        super().__init__(lab, lab.store.endpoints(), *flags)
        for node, zone in NODES.items():
            # The scheduler would prefer the larger nodes of one zone, but for the chart's constraints.
            capacity = {"cpu": "64" if zone == "a" else "2", "memory": "256Gi" if zone == "a" else "8Gi", "pods": "100"}
            metadata = {"name": node, "labels": {"kubernetes.io/hostname": node, ZONE_LABEL: zone}}
            status = {"capacity": capacity, "conditions": [{"type": "Ready", "status": "True"}]}
            self.call("/api/v1/nodes", "POST", {"metadata": metadata, "status": status})
        for kind, group in CUSTOM_KINDS.items():
            self.define(kind, group)

    def start_controllers(self) -> None:
        common = [f"--kubeconfig={self.kubeconfig}", "--bind-address=127.0.0.1", "--secure-port=0", "--leader-elect=false"]
        manager = self.lab.cache.program("kubernetes", "kube-controller-manager")
        self.lab.start("controllers", [manager, *common, f"--controllers={CONTROLLERS}", "--pvclaimbinder-sync-period=1s"])
        self.lab.start("scheduler", [self.lab.cache.program("kubernetes", "kube-scheduler"), *common])

    def define(self, kind: str, group: str) -> None:
        plural = f"{kind.lower()}s"
        schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
        versions = [{"name": "v1", "served": True, "storage": True, "schema": schema}]
        spec = {"group": group, "scope": "Namespaced", "names": {"plural": plural, "kind": kind}, "versions": versions}
        self.create("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", f"{plural}.{group}", spec=spec)
        wait_until(f"{plural} are served", lambda: self.call(f"/apis/{group}/v1/{plural}"))

    def create_restricted_namespace(self, name: str) -> None:
        labels = {f"pod-security.kubernetes.io/{mode}": "restricted" for mode in ("enforce", "warn")}
        self.call("/api/v1/namespaces", "POST", {"metadata": {"name": name, "labels": labels}})

    def patch(self, path: str, body: object) -> Any:
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": "application/strategic-merge-patch+json"}
        return request(self.url + path, "PATCH", body, headers, self.tls)
