"""The Helm release `quorate` in one namespace, operated with the commands of the manual."""

import contextlib
import json
import os
import re
import shutil
import signal
import subprocess
from typing import Any

from cluster import Failure
from lib.checks import expect, expect_equal

from .chart import CHART, MANUAL, manual_blocks
from .kubelet import Kubelet

KEYS_PER_PHASE = 5
# Longer timers for a busy machine, and shorter waits.
TEST_VALUES: dict[str, Any] = {"config": {"rtt": "100ms"}, "minReadySeconds": 1, "shutdownDelaySeconds": 1}

# `kubectl exec` needs a kubelet, so it becomes `docker exec`. With root.token, commands pass it as the manual describes.
SHELL_FUNCTIONS = r"""
set -euo pipefail
helm() { "$HELM" --kubeconfig "$KUBECONFIG" --namespace "$NAMESPACE" "$@"; }
quorate() { "$QUORATE" "$@"; }
kubectl() {
    if [ "$1" != exec ]; then
        "$KUBECTL" --kubeconfig "$KUBECONFIG" --namespace "$NAMESPACE" "$@"
    elif [ "$2" = -i ]; then
        "$DOCKER" exec -i "$CONTAINER_PREFIX$3" "${@:5}"
    elif [[ -s root.token && $4 = quorate && $5 != recover ]]; then
        "$DOCKER" exec -i "$CONTAINER_PREFIX$2" "${@:4}" --token-file /dev/stdin < root.token
    else
        "$DOCKER" exec "$CONTAINER_PREFIX$2" "${@:4}"
    fi
}
"""


def manual_block(words: str) -> str:
    found = [block for block in manual_blocks("sh") if words in block]
    expect(len(found) == 1, f"exactly one block of {MANUAL.name} must contain '{words}', but {len(found)} do")
    return found[0]


def result_of(child: "subprocess.Popen[str]") -> tuple[str, str] | None:
    try:
        return child.communicate(timeout=1)
    except subprocess.TimeoutExpired:
        return None


class Release:
    def __init__(self, kubelet: Kubelet, image: str, old_image: str | None) -> None:
        self.kubelet, self.plane, self.lab, self.image = kubelet, kubelet.plane, kubelet.plane.lab, image
        # The image of release 0.4.0, for the upgrades.
        self.old_image = old_image
        self.folder = self.lab.files / kubelet.namespace
        self.folder.mkdir()
        self.written: dict[str, str] = {}
        self.blocks_run: set[str] = set()
        self.variables = {name: value for name, value in os.environ.items() if name == "DOCKER_HOST"} | {
            "CHART": str(CHART),
            "NAMESPACE": kubelet.namespace,
            "KUBECONFIG": str(self.plane.kubeconfig),
            "HELM": str(self.lab.cache.program("helm", "helm")),
            "KUBECTL": str(self.lab.cache.program("kubernetes", "kubectl")),
            "QUORATE": str(self.lab.quorate),
            "DOCKER": str(shutil.which("docker")),
            "CONTAINER_PREFIX": kubelet.containers.prefix,
        }

    def attempt(self, script: str, **variables: str) -> subprocess.CompletedProcess[str]:
        command, environment = ["bash", "-c", SHELL_FUNCTIONS + script], self.lab.environment | self.variables | variables
        pipe, nothing = subprocess.PIPE, subprocess.DEVNULL
        self.log(f"$ {script}\n")
        with subprocess.Popen(
            command, env=environment, cwd=self.folder, stdin=nothing, stdout=pipe, stderr=pipe, text=True, process_group=0
        ) as child:
            try:
                output, errors = self.kubelet.wait_until(f"this has finished: {script}", lambda: result_of(child))
            except BaseException:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(child.pid, signal.SIGKILL)
                self.log("".join(child.communicate()))
                raise
        self.log(output[-4000:] + errors[-4000:])
        return subprocess.CompletedProcess(command, child.returncode, output, errors)

    def log(self, text: str) -> None:
        with open(self.lab.folder / f"{self.kubelet.namespace}-commands.log", "a") as log:
            log.write(text)

    def shell(self, script: str, **variables: str) -> str:
        done = self.attempt(script, **variables)
        expect(done.returncode == 0, f"{script.strip()}\nexited with {done.returncode}: {done.stdout[-1000:]}{done.stderr[-1500:]}")
        return done.stdout

    def expect_failure(self, script: str, words: str) -> None:
        done = self.attempt(script)
        expect(done.returncode != 0 and words in done.stderr, f"{script} must fail with '{words}', but gave: {done.stdout}{done.stderr}")

    def follow_manual(self, words: str, **variables: str) -> str:
        """Runs the block of the manual that contains these words."""
        self.blocks_run.add(block := manual_block(words))
        return self.shell(block, **variables)

    def write_values(self, values: dict[str, Any]) -> None:
        repository, _, tag = self.image.rpartition(":")
        image = {"image": {"repository": repository, "tag": tag}}
        (self.folder / "values.yaml").write_text(json.dumps(TEST_VALUES | image | values))

    def cluster(self, pod: str = "quorate-0") -> Any:
        done = self.attempt(f"kubectl exec {pod} -- quorate member list --output json")
        return json.loads(done.stdout) if done.returncode == 0 else None

    def wait_for_voters(self, count: int) -> Any:
        """Waits until the pods, and no others, are ready voters of one cluster. Returns the leader's view."""
        pods = [f"quorate-{ordinal}" for ordinal in range(count)]

        def settled() -> Any:
            view = self.kubelet.ready() == pods and self.cluster()
            members = view and [(one["name"], one["role"], one["reachable"], one.get("pending")) for one in view["members"]]
            return view if members and sorted(members, key=str) == [(pod, "voter", True, None) for pod in pods] else None

        try:
            view = self.kubelet.wait_until(f"{count} pods are ready voters", settled)
        except Failure as error:
            raise Failure(f"{error}; ready: {self.kubelet.ready()}; members: {self.cluster()}") from None
        return view

    def write(self, phase: str, *flags: str) -> None:
        for number, pod in zip(range(KEYS_PER_PHASE), self.kubelet.ready() * KEYS_PER_PHASE, strict=False):
            key, value = f"test/{phase}/{number}", f"value-{phase}-{number}"
            self.shell(f"kubectl exec {pod} -- quorate put {key} {value} --timeout 60s {' '.join(flags)}")
            self.written[key] = value

    def expect_data(self) -> None:
        """Every pod returns all keys that were written, so all pods are in the same cluster."""
        for pod in self.kubelet.pods():
            listing = self.shell(f"kubectl exec {pod} -- quorate list test/ --timeout 60s")
            expect_equal(sorted(re.findall(r"value-[\w-]+", listing)), sorted(self.written.values()), f"the values on {pod}")
