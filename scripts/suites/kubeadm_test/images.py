"""The container images of one run. All have the same base, and none is pulled."""

import shutil
import tempfile
from pathlib import Path

from etcd_tools import write_context
from lib.docker import PACKAGING, Docker, docker
from lib.install import Cache

REGISTRY = "registry.invalid"
PACKAGES = ("containerd", "containernetworking-plugins", "iproute2", "iptables", "catatonit", "procps", "curl")
CONTROL_PLANE = ("kube-apiserver", "kube-controller-manager", "kube-scheduler")
BUILD = ("build", "--quiet", "--force-rm", "--network=none")


class Images:
    def __init__(self, engine: Docker, base: str | None) -> None:
        self.engine, self.base = engine, base or engine.debian_image("base", *PACKAGES)

    def kubernetes(self, cache: Cache) -> str:
        """One image for etcd, the control plane and the pods' sandboxes. Only a sandbox runs its entry point."""
        image = self.engine.image_name("kubernetes")
        with tempfile.TemporaryDirectory() as folder:
            programs = Path(folder) / "bin"
            programs.mkdir()
            for program in (cache.program("etcd-3.5", "etcd"), *(cache.program("kubernetes", name) for name in CONTROL_PLANE)):
                shutil.copy(program, programs)
            (Path(folder) / "Dockerfile").write_text(f'FROM {self.base}\nCOPY bin /usr/local/bin\nENTRYPOINT ["catatonit", "-P"]\n')
            docker(*BUILD, "--tag", image, folder)
        return image

    def quorate(self, program: Path, cache: Cache) -> tuple[str, str]:
        """The two images of a release: Quorate's own, and the one that replaces etcd's."""
        image, replacement = (self.engine.make_image(program, self.base), self.engine.image_name("test-etcd"))
        with tempfile.TemporaryDirectory() as folder:
            write_context(cache, Path(folder))
            docker(*BUILD, f"--build-arg=IMAGE={image}", "--tag", replacement, "--file", PACKAGING / "etcd.Dockerfile", folder)
        return image, replacement
