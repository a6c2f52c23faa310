"""The Docker objects of one run: an internal network, an image, volumes and containers."""

import secrets
import shutil
import subprocess
import tempfile
from pathlib import Path
from typing import Self

from cluster import ROOT, run

from lib.checks import WAIT_SECONDS, expect

PACKAGING = ROOT / "scripts" / "packaging"
BUILD = ("build", "--quiet", "--force-rm", "--network=none")


def docker(*arguments: object, check: bool = True) -> str:
    words = ["docker", *map(str, arguments)]
    done = subprocess.run(words, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=5 * WAIT_SECONDS, check=False)
    expect(done.returncode == 0 or not check, f"{' '.join(words)} exited with {done.returncode}: {done.stderr[-1500:]}")
    return done.stdout.strip()


class Docker:
    """Everything that a run creates has its label, and is removed on exit."""

    def __init__(self, script: str = "helm-test") -> None:
        self.name = f"quorate-{script}-{secrets.token_hex(4)}"
        self.label = f"quorate-{script}={self.name}"
        self.images: list[str] = []

    def __enter__(self) -> Self:
        has_engine = shutil.which("docker") and docker("version", "--format", "{{.Server.Version}}", check=False)
        expect(has_engine, "no Docker engine responds; start one (only `scripts/helm-test chart` runs without it)")
        docker("network", "create", "--internal", "--label", self.label, self.name)
        return self

    def __exit__(self, *_: object) -> None:
        self.remove_containers()
        if volumes := docker("volume", "ls", "--quiet", "--filter", f"label={self.label}").split():
            docker("volume", "rm", *volumes, check=False)
        docker("network", "rm", self.name, check=False)
        for image in reversed(self.images):
            docker("image", "rm", image, check=False)

    def remove_containers(self) -> None:
        if containers := docker("ps", "--all", "--quiet", "--filter", f"label={self.label}").split():
            docker("rm", "--force", "--volumes", *containers, check=False)

    def run_command(self, *options: str) -> list[str]:
        return ["run", "--rm", "--pull", "never", "--label", self.label, *options]

    def image_name(self, tag: str) -> str:
        """The name for an image that is removed on exit."""
        self.images.append(f"{self.name}:{tag}")
        return self.images[-1]

    def debian_image(self, tag: str, *packages: str) -> str:
        image = self.image_name(tag)
        run([PACKAGING / "debian-image", image, *packages], timeout=10 * WAIT_SECONDS)
        return image

    def make_image(self, quorate: Path, base: str | None = None) -> str:
        """The image that `scripts/release --base local` would make of this program."""
        base, runtime = base or self.debian_image("base"), self.image_name("runtime")
        with tempfile.TemporaryDirectory() as context:
            docker(*BUILD, "--target=runtime", f"--build-arg=BASE={base}", "--tag", runtime, "--file", ROOT / "scripts/Dockerfile", context)
        return self.add_program(runtime, quorate, "test")

    def add_program(self, runtime: str, quorate: Path, tag: str) -> str:
        """The image `runtime` with this program, which replaces any that it has."""
        image = self.image_name(tag)
        with tempfile.TemporaryDirectory() as folder:
            context = Path(folder)
            for name in ("bin", "licenses"):
                (context / name).mkdir()
            shutil.copy(quorate, context / "bin" / "quorate")
            docker(*BUILD, f"--build-arg=RUNTIME={runtime}", "--tag", image, "--file", PACKAGING / "release.Dockerfile", context)
        return image

    def volume(self, suffix: str, image: str, group: int) -> str:
        """A volume as the kubelet prepares it for `fsGroup`: it belongs to root, and the group can write to it."""
        name = f"{self.name}-{suffix}"
        docker("volume", "create", "--label", self.label, name)
        options = ("--network=none", "--user=0", "--entrypoint=bash", f"--mount=source={name},target=/volume")
        docker(*self.run_command(*options), image, "-c", f"chgrp {group} /volume && chmod 2770 /volume")
        return name
