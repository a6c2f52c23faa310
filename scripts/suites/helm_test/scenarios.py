"""The scenarios that need a control plane. Each has a namespace of its own."""

import base64
import json
import re
import secrets
from typing import Any

from cluster import ROOT
from lib.checks import expect, expect_equal, expect_status

from suites.etcd_clients.kubernetes import collection

from . import probe
from .chart import ANONYMOUS, VARIANTS
from .control_plane import NODES
from .issuer import Issuer
from .release import Release

MONITORING = ROOT / "docs" / "monitoring"
ALL_PODS = "--selector app.kubernetes.io/instance=quorate"
SETUP_SECRET: dict[str, Any] = {"auth": {"setupSecret": "quorate-setup"}}
# Words of the manual's two blocks for scaling up.
JOIN, ADD = "replicas=5 --wait", "member add"


def accepted(release: Release) -> None:
    """kube-apiserver accepts each variant of the chart, with strict validation and restricted pod security"""
    release.plane.create("/apis/scheduling.k8s.io/v1/priorityclasses", "high", value=1000)
    for name, values in VARIANTS.items():
        release.lab.step(name)
        (release.folder / "values.yaml").write_text(json.dumps(values))
        apply = "kubectl apply --server-side --dry-run=server --validate=strict --warnings-as-errors --output json --filename -"
        items = json.loads(release.shell(f'helm template quorate "$CHART" --values values.yaml | {apply}'))["items"]
        if name == "everything":
            expect_monitoring_files(items)
    # The check above can fail.
    release.expect_failure(f'helm template quorate "$CHART" --values values.yaml --set securityContext.allowPrivilegeEscalation=true | {apply}', "restricted")


def expect_monitoring_files(items: list[Any]) -> None:
    [dashboard] = [item["data"]["quorate.json"] for item in items if item["metadata"]["name"].endswith("-dashboard")]
    expect(dashboard == (MONITORING / "dashboard.json").read_text(), "the chart's dashboard differs from docs/monitoring")
    [groups] = [item["spec"]["groups"] for item in items if item["kind"] == "PrometheusRule"]
    rules, text = [rule for group in groups for rule in group["rules"]], (MONITORING / "alerts.yml").read_text()
    names = re.findall(r"^ *- (?:alert|record): (\S+)", text, re.MULTILINE)
    expect_equal([rule.get("alert") or rule["record"] for rule in rules], names, "the rules")
    links = [rule["annotations"]["runbook_url"] for rule in rules if "alert" in rule]
    expect(all(re.match(r"https://docs\.example/quorate/\w+\.md", link) for link in links), f"the links to the runbooks: {links}")


def ids(view: Any) -> dict[str, int]:
    return {member["name"]: member["id"] for member in view["members"]}


def install(release: Release, values: dict[str, Any]) -> Any:
    release.lab.step("installing")
    release.write_values(values)
    release.follow_manual("helm install")
    return release.wait_for_voters(3)


def expect_spread(release: Release, view: Any, counts: list[int]) -> None:
    nodes = {name: worker.pod["spec"]["nodeName"] for name, worker in release.kubelet.pods().items()}
    zones = {name: NODES[node] for name, node in nodes.items()}
    expect_equal(len(set(nodes.values())), len(nodes), "the nodes in use")
    expect_equal(sorted(list(zones.values()).count(zone) for zone in set(zones.values())), counts, "the members in each zone")
    expect_equal({member["name"]: member["zone"] for member in view["members"]}, zones, "the zones in the membership")


def lose_volume(release: Release, pod: str, count: int) -> None:
    release.lab.step(f"losing the volume of {pod}")
    before = release.wait_for_voters(count)
    release.follow_manual('delete pvc "data-$POD"', POD=pod)
    after = release.wait_for_voters(count)
    expect_equal(after["cluster_id"], before["cluster_id"], "the cluster id")
    expect_equal([name for name, new in ids(after).items() if new != ids(before)[name]], [pod], "the members with a new id")
    release.expect_data()


def scale(release: Release, words: str, count: int) -> Any:
    release.lab.step(f"scaling to {count}")

    def first_pods() -> list[object]:
        return [(worker, worker.exits) for name, worker in sorted(release.kubelet.pods().items())[:3]]

    before = first_pods()
    release.follow_manual(words)
    view = release.wait_for_voters(count)
    expect(first_pods() == before, "scaling restarted an existing pod")
    release.write(f"scaled-{len(release.written)}")
    release.expect_data()
    return view


def scale_up_by_adding(release: Release, waiting: list[str]) -> Any:
    """Scales to 5. These pods must wait, and log the command, until the manual's block adds them."""
    release.lab.step(f"{', '.join(waiting)} must wait to be added")
    release.shell('helm upgrade quorate "$CHART" --reuse-values --set replicas=5')

    def has_logged(pod: str) -> bool:
        worker = release.kubelet.pods().get(pod)
        address = f"{pod}.quorate-peers.{release.kubelet.namespace}.svc.cluster.local:7481"
        expect(pod not in release.kubelet.ready(), f"{pod} has joined, although it was not added")
        return worker is not None and f"quorate member add {pod} --peer-addr {address}" in worker.log.read_text()

    release.kubelet.wait_until("the pods log the command that adds them", lambda: all(map(has_logged, waiting)))
    members = ids(release.kubelet.wait_until("the members are listed", release.cluster))
    expect(members.keys().isdisjoint(waiting), f"a pod that was not added is a member: {members}")
    return scale(release, ADD, 5)


def expect_outside_read(release: Release, status: int, words: str = "", token: str | None = None) -> None:
    """Reads a key from each ready member, as a client at another address."""
    for pod in release.kubelet.ready():
        found, body = probe.get(release.kubelet.pods()[pod].address, 7480, "/v1/kv/test/installed/0", token=token)
        expect(found == status and words in body, f"a read from {pod} must get {status} {words}, but got {found}: {body[:300]}")


def scale_down(release: Release) -> None:
    release.expect_failure('helm upgrade quorate "$CHART" --reuse-values --set replicas=3', "quorate-3, which is still a member")
    scale(release, "member remove", 3)


def roll(release: Release, words: str) -> None:
    """Runs a block that restarts every pod, and checks that it stops one at a time."""
    before, release.kubelet.fewest_ready = set(release.kubelet.pods().values()), 3
    release.follow_manual(words)
    release.wait_for_voters(3)
    expect(before.isdisjoint(release.kubelet.pods().values()), "not all pods were restarted")
    expect_equal(release.kubelet.fewest_ready, 2, "the fewest ready pods during the rolling update")
    release.expect_data()


def evict(release: Release) -> None:
    release.lab.step("the disruption budget")
    namespace = release.kubelet.namespace
    budget = f"/apis/policy/v1/namespaces/{namespace}/poddisruptionbudgets/quorate"
    release.kubelet.wait_until("one disruption is allowed", lambda: release.plane.call(budget)["status"]["disruptionsAllowed"] == 1)

    def eviction(pod: str) -> object:
        body = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}}
        return release.plane.call(f"{collection(namespace, 'pods')}/{pod}/eviction", "POST", body)

    before, evicted = ids(release.wait_for_voters(3)), release.kubelet.pods()["quorate-1"]
    eviction("quorate-1")
    expect_status(429, "a second eviction", lambda: eviction("quorate-2"))
    release.kubelet.wait_until("the pod is evicted", lambda: evicted.is_deleted)
    expect_equal(ids(release.wait_for_voters(3)), before, "the member ids after an eviction")


def lose_quorum(release: Release, pods: list[str], message: str) -> None:
    """Deletes these pods and their volumes at once. Each must then log `message`, and none may become ready."""
    release.lab.step(f"losing the volumes of {', '.join(pods)}")
    release.shell(f"kubectl delete pvc --wait=false {' '.join(f'data-{pod}' for pod in pods)}")
    # A replacement could rejoin while the other pods still terminate, so none is scheduled until they are gone.
    release.shell(f"kubectl cordon {' '.join(NODES)}; kubectl delete pod {' '.join(pods)}; kubectl uncordon {' '.join(NODES)}")

    def all_logged() -> bool:
        workers = release.kubelet.pods()
        expect(not set(pods) & set(release.kubelet.ready()), "a pod with an empty volume is ready: it has bootstrapped another cluster")
        return all(pod in workers and message in workers[pod].log.read_text() for pod in pods)

    release.kubelet.wait_until(f"the pods log '{message}'", all_logged)
    release.kubelet.wait_until("no pod is ready", lambda: not release.kubelet.ready())


def plaintext(release: Release) -> None:
    """anonymous clients and bootstrap=true: zones, eviction, lost volumes, scaling, and recovery after the first three of five volumes are lost"""
    expect_spread(release, install(release, ANONYMOUS), [1, 1, 1])
    expect_equal([pod.exits for pod in release.kubelet.pods().values()], [0] * 3, "restarts during the bootstrap")
    release.write("installed")
    expect_outside_read(release, 200)
    evict(release)
    lose_volume(release, "quorate-0", 3)
    scale(release, JOIN, 5)
    lose_volume(release, "quorate-4", 5)
    scale_down(release)
    old = scale_up_by_adding(release, ["quorate-3", "quorate-4"])
    lose_quorum(release, ["quorate-0", "quorate-1", "quorate-2"], "Rejoining needs a majority")
    scale_down_to_empty_pods = 'helm upgrade quorate "$CHART" --reuse-values --set replicas=3'
    release.expect_failure(scale_down_to_empty_pods, "a second, empty cluster")
    release.lab.step("recovering from quorate-3")
    release.follow_manual("maintenance=true")
    release.expect_failure(scale_down_to_empty_pods, "a second, empty cluster")
    expect("last_log" in release.follow_manual("/var/lib/quorate/data\n", POD="quorate-3"), "the report has no last_log")
    release.follow_manual("--as-new-cluster", POD="quorate-3")
    release.follow_manual("maintenance=false")
    expect(release.wait_for_voters(5)["cluster_id"] != old["cluster_id"], "the recovered cluster has the old id")
    release.expect_data()


def authenticated(release: Release) -> None:
    """a setup secret without TLS: protected mode, a lost volume, scaling with `member add`, and a recovery"""
    release.follow_manual("> setup.secret")
    install(release, SETUP_SECRET)
    release.follow_manual("--set bootstrap=false")
    release.write("installed")
    expect_outside_read(release, 403, "protected_mode")
    expect("quorate_raft_is_leader" in probe.get(release.kubelet.pods()["quorate-0"].address, 7482, "/metrics")[1], "the scrape failed")
    release.lab.step("a pod joins with the setup secret")
    release.shell('helm upgrade quorate "$CHART" --reuse-values --set replicas=4 --wait')
    release.wait_for_voters(4)

    release.lab.step("enabling authentication")
    release.follow_manual("auth enable")
    expect_outside_read(release, 200, token=(release.folder / "root.token").read_text().strip())
    expect_outside_read(release, 401)
    lose_volume(release, "quorate-1", 4)
    scale_up_by_adding(release, ["quorate-4"])
    scale_down(release)
    old = scale_up_by_adding(release, ["quorate-3", "quorate-4"])

    release.lab.step("recovering from quorate-3: the former members need no `member add`")
    release.follow_manual("maintenance=true")
    release.follow_manual("--as-new-cluster", POD="quorate-3")
    release.follow_manual("maintenance=false")
    expect(release.wait_for_voters(5)["cluster_id"] != old["cluster_id"], "the recovered cluster has the old id")
    release.expect_data()


def secure_values(release: Release) -> dict[str, Any]:
    """Creates the Secrets and the volume that the values refer to."""
    release.follow_manual("> setup.secret")
    release.follow_manual("> data.key")
    recipient = json.loads(release.shell("quorate backup keys generate key.txt --output json"))["public_key"]
    key = {"kty": "OKP", "crv": "Ed25519", "kid": "test", "x": base64.urlsafe_b64encode(secrets.token_bytes(32)).decode().rstrip("=")}
    (release.folder / "jwks.json").write_text(json.dumps({"keys": [key]}))
    release.shell("kubectl create secret generic jwt --from-file=jwks.json")
    release.shell("kubectl create secret generic backup-files --from-file=key.txt")
    release.shell("kubectl create secret generic backup-credentials --from-literal=QUORATE_BACKUP_TOKEN=unused")
    claim = {"accessModes": ["ReadWriteMany"], "resources": {"requests": {"storage": "1Gi"}}}
    release.plane.create(collection(release.kubelet.namespace, "persistentvolumeclaims"), "archive", spec=claim)
    target = {
        "name": "main",
        "url": "/archive",
        "recipients": [recipient],
        "identity_file": "/etc/quorate/backup/key.txt",
        "keep": {"daily": 7},
    }
    return {
        "spread": {"zones": "required", "nodes": "required"},
        "tls": {"enabled": True, "issuerRef": {"name": "test"}, "clientAuth": True},
        "auth": {"setupSecret": "quorate-setup", "jwt": {"keysSecret": "jwt", "issuer": "https://id.example", "audience": "quorate"}},
        "encryption": {"keySecret": "quorate-encryption"},
        "backup": {"targets": [target], "filesSecret": "backup-files", "credentialsSecret": "backup-credentials"},
        "extraVolumes": [{"name": "archive", "persistentVolumeClaim": {"claimName": "archive"}}],
        "extraVolumeMounts": [{"name": "archive", "mountPath": "/archive"}],
        "monitoring": {
            "podMonitor": {"enabled": True},
            "rules": {"enabled": True},
            "dashboard": {"enabled": True},
        },
    }


def scrape(release: Release) -> str:
    """The metrics of quorate-0, requested as the PodMonitor says."""
    monitor = release.plane.call(f"/apis/monitoring.coreos.com/v1/namespaces/{release.kubelet.namespace}/podmonitors/quorate")["spec"]
    [endpoint], worker = monitor["podMetricsEndpoints"], release.kubelet.pods()["quorate-0"]
    expect(monitor["selector"]["matchLabels"].items() <= worker.pod["metadata"]["labels"].items(), "the PodMonitor selects no pod")
    port = probe.port_number(worker.spec, endpoint["port"])
    status, page = probe.get(worker.address, port, endpoint["path"])
    expect_equal(status, 200, f"the status of the scrape ({page[:300]})")
    return page


def secure(release: Release) -> None:
    """the packaged chart with mTLS, authentication, encryption and backups: a lost volume, scaling, renewal and a restore"""
    release.shell('helm package "$CHART"')
    [archive] = release.folder.glob("quorate-*.tgz")
    release.variables["CHART"] = str(archive)
    issuer = Issuer(release.kubelet)
    install(release, secure_values(release))
    release.follow_manual("--set bootstrap=false")

    release.lab.step("authentication, client certificates and metrics")
    release.expect_failure("kubectl exec quorate-0 -- quorate auth enable", "secret")
    expect("root" in release.follow_manual("auth enable"), "the token is not root's")
    release.expect_failure("kubectl exec -i quorate-1 -- quorate list test/", "authentication required")
    release.expect_failure("kubectl exec quorate-1 -- bash -c 'unset QUORATE_CERT QUORATE_CERT_KEY; quorate list test/'", "certificate")
    expect_equal(release.shell("kubectl exec quorate-2 -- printenv QUORATE_BACKUP_TOKEN"), "unused\n", "the backup credentials")
    expect("quorate_encryption_key_available{" in scrape(release), "the metrics show no encryption key")
    release.write("installed")

    lose_volume(release, "quorate-0", 3)
    expect_spread(release, scale(release, JOIN, 5), [1, 2, 2])
    scale_down(release)
    scale_up_by_adding(release, ["quorate-3", "quorate-4"])
    scale_down(release)

    release.lab.step("renewing the certificates")
    logs = {worker.log: worker.log.read_text().count("certificates reloaded") for worker in release.kubelet.pods().values()}
    issuer.renew_all()
    release.kubelet.wait_until("all have reloaded", lambda: all(log.read_text().count("certificates reloaded") > n for log, n in logs.items()))

    release.write("archived", "--offsite")
    lose_quorum(release, ["quorate-0", "quorate-1", "quorate-2"], "has not joined the cluster yet")
    release.lab.step("restoring the archive")
    release.follow_manual("maintenance=true")
    release.follow_manual("quorate restore", ARCHIVE="file:///archive")
    release.follow_manual("maintenance=false")
    release.wait_for_voters(3)
    release.expect_data()


def wait_until_stuck(release: Release, pod: str, words: str) -> None:
    def is_stuck() -> bool:
        worker = release.kubelet.pods().get(pod)
        return worker is not None and worker.exits > 1 and words in worker.log.read_text()

    release.kubelet.wait_until(f"{pod} keeps exiting with '{words}'", is_stuck)
    expect_equal(len(release.kubelet.ready()), 2, "the ready pods while the update is stuck")


def encrypt(release: Release) -> None:
    release.lab.step("encrypting the running cluster")
    release.follow_manual("> data.key")
    release.shell('helm upgrade quorate "$CHART" --reuse-values --set encryption.keySecret=quorate-encryption')
    for pod in ("quorate-2", "quorate-1", "quorate-0"):
        wait_until_stuck(release, pod, "encrypt")
        release.follow_manual('delete pvc "data-$POD"', POD=pod)
    release.wait_for_voters(3)
    release.expect_data()


def updates(release: Release) -> None:
    """a misspelt and a valid setting, a move to TLS without cert-manager, a reinstallation, and a move to encryption"""
    before = ids(install(release, ANONYMOUS))
    release.write("installed")
    release.lab.step("a misspelt setting")
    release.shell('helm upgrade quorate "$CHART" --reuse-values --set config.log_fromat=json')
    wait_until_stuck(release, "quorate-2", "log_fromat")
    release.shell('helm upgrade quorate "$CHART" --values values.yaml')
    release.wait_for_voters(3)
    release.lab.step("changing a setting")
    changed = {"config": {"rtt": "100ms", "log_format": "json", "connections_max": 1_000}}
    release.write_values(ANONYMOUS | changed)
    roll(release, "--for=condition=Ready --timeout")
    expect('"node started"' in release.kubelet.pods()["quorate-0"].log.read_text(), "the log is not JSON")
    release.lab.step("moving to TLS")
    release.follow_manual("quorate tls init")
    roll(release, "tls.optional=true")

    def has_https_urls() -> bool:
        return all(member["client_url"].startswith("https://") for member in release.wait_for_voters(3)["members"])

    release.kubelet.wait_until("all members advertise https", has_https_urls)
    release.lab.step("uninstalling, and installing again")
    release.shell(f"helm uninstall quorate --wait; kubectl wait pod {ALL_PODS} --for=delete --timeout=2m")
    release.shell("kubectl create secret generic cas --from-file=tls/ca.crt")
    tls = {"enabled": True, "caSecret": "cas", "clientAuth": True, "clientCaSecret": "cas"}
    expect_equal(ids(install(release, changed | {"tls": tls})), before, "the member ids")
    release.expect_data()
    encrypt(release)
