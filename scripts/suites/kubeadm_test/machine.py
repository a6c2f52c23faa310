"""A Kubernetes node: a Docker container that runs containerd and a kubelet."""

import functools
import json
import subprocess
import time
from pathlib import Path
from typing import Any

from cluster import ROOT, Failure
from lib.docker import Docker, docker
from lib.install import Cache
from lib.waiting import Waiter

PACKAGES = ("kubernetes", "kubelet", "etcd-3.5", "helm", "coredns")
COMMAND_SECONDS_MAX = 900
ENVIRONMENT = {
    "PATH": ":".join(["/usr/local/bin:/usr/sbin:/usr/bin", *(str(Cache(Path("/opt/cache")).program(package, "")) for package in PACKAGES)]),
    "KUBECONFIG": "/etc/kubernetes/admin.conf",
    "CONTAINERD_NAMESPACE": "k8s.io",
    "ETCDCTL_ENDPOINTS": "https://127.0.0.1:2379",
    "ETCDCTL_CACERT": "/etc/kubernetes/pki/etcd/ca.crt",
    "ETCDCTL_CERT": "/etc/kubernetes/pki/etcd/healthcheck-client.crt",
    "ETCDCTL_KEY": "/etc/kubernetes/pki/etcd/healthcheck-client.key",
    "CHART": "/opt/source/scripts/packaging/helm/quorate",
    "NAMESPACE": "default",
}
# What nested containers need. Unlike --privileged, this exposes no device of the host.
NESTING = (
    "--cgroupns=private",
    *(f"--cap-add={name}" for name in ("SYS_ADMIN", "NET_ADMIN", "SYS_PTRACE")),
    *(f"--security-opt={name}=unconfined" for name in ("seccomp", "apparmor")),
    *(f"--volume=/var/{folder}" for folder in ("lib/containerd", "lib/kubelet", "lib/etcd", "local", "log")),
    "--tmpfs=/run:exec",
)


class CommandFailed(Failure):
    """A command on a machine exited with an error."""


wait_until = Waiter(400, poll_seconds=2, retry_on=(CommandFailed,)).until


class Machine:
    def __init__(self, engine: Docker, name: str, logs: Path) -> None:
        self.engine, self.name, self.logs, self.container = (engine, name, logs, f"{engine.name}-{name}")

    def boot(self, image: str, cache: Path, shared: Path) -> None:
        mounts = {cache: "cache", shared: "shared", ROOT / "scripts": "source/scripts", ROOT / "docs": "source/docs"}
        docker(
            *self.engine.run_command("--detach", "--init", "--workdir=/root", *NESTING),
            *(f"--name={self.container}", f"--hostname={self.name}", f"--network={self.engine.name}", "--dns=127.0.0.1"),
            *(f"--volume={source}:/opt/{target}:ro" for source, target in mounts.items()),
            *(f"--env={name}={value}" for name, value in ENVIRONMENT.items()),
            *(image, "/opt/source/scripts/suites/kubeadm_test/boot.sh"),
        )
        wait_until(f"containerd runs on {self.name}", lambda: self.run("ctr version"), 60)

    @functools.cached_property
    def address(self) -> str:
        return self.run("hostname -i")

    def run(self, script: str, stdin: str = "") -> str:
        command = ["docker", "exec", "--interactive", self.container, "bash", "-euo", "pipefail", "-c", script]
        done = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=COMMAND_SECONDS_MAX, check=False)
        with open(self.logs / "commands.log", "a") as log:
            log.write(f"{time.strftime('%X')} {self.name}$ {script}\n{done.stdout[-8000:]}{done.stderr[-8000:]}\n")
        if done.returncode != 0:
            raise CommandFailed(f"on {self.name}: {script}\nexited with {done.returncode}: {done.stdout[-1000:]}{done.stderr[-2000:]}")
        return done.stdout.strip()

    def json(self, script: str) -> Any:
        return json.loads(self.run(script))

    def eventually(self, script: str) -> None:
        wait_until(f"this succeeds on {self.name}: {script}", lambda: self.run(script) is not None)

    def write(self, path: str, *documents: object) -> None:
        """Writes JSON documents, which are YAML too."""
        self.run(f"install -D -m 0600 /dev/stdin {path}", "\n---\n".join(map(json.dumps, documents)))

    def save_logs(self) -> None:
        docker("cp", f"{self.container}:/var/log/.", self.logs / self.name, check=False)
