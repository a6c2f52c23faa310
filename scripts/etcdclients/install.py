"""Installs the client programs into a cache folder, each once."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

from cluster import ROOT, Failure, run, say

CONDA_FORGE = {
    "kubernetes": ("kubernetes-server=1.34", "kubernetes-client=1.34"),
    "kubelet": ("kubernetes-node=1.34",),
    "helm": ("kubernetes-helm=4.2",),
    "vault": ("vault=2.0",),
    "postgresql": ("postgresql=18",),
    "coredns": ("coredns=1.8.4",),
    "protoc": ("libprotobuf",),
}
PYPI = ("patroni[etcd3]==4.1.*", "psycopg2-binary==2.9.*", "aetcd==1.0.*", "etcd3gw==2.8.*")
DEBIAN = ("etcd-server", "etcd-client")
PROGRAM_FOLDERS = {"etcd": "usr/bin", "etcd-3.5": "usr/bin", "rust": "debug/examples"}
INSTALL_SECONDS_MAX = 1800


def required(tool: str) -> str:
    if not shutil.which(tool):
        raise Failure(f"{tool} is not installed; it is needed to install the client programs")
    return tool


class Cache:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        # The folders of packages that the user provides.
        self.given: dict[str, Path] = {}

    def program(self, package: str, name: str) -> Path:
        return self.given.get(package, self.folder / package / PROGRAM_FOLDERS.get(package, "bin")) / name

    def install(self, package: str) -> None:
        """Installs a package, unless the same versions are there. An interrupted installation starts again."""
        folder = self.folder / package
        sources = ROOT / "scripts" / "etcd-rust-client"
        wanted = {
            **{name: " ".join(specs) for name, specs in CONDA_FORGE.items()},
            "python": " ".join(PYPI),
            "etcd": " ".join(DEBIAN),
            "etcd-3.5": " ".join(DEBIAN),
            "rust": (sources / "Cargo.lock").read_text() + (sources / "src" / "main.rs").read_text(),
        }[package]
        marker = folder / "installed.txt"
        if package in self.given or (marker.exists() and marker.read_text() == wanted):
            return
        if package == "rust":
            command = [
                required("cargo"),
                "build",
                "--locked",
                "--examples",
                "--manifest-path",
                sources / "Cargo.toml",
                "--target-dir",
                folder,
            ]
            run(command, env=os.environ | {"PROTOC": str(self.program("protoc", "protoc"))}, timeout=INSTALL_SECONDS_MAX)
        else:
            shutil.rmtree(folder, ignore_errors=True)
            self.download(package, folder)
        marker.write_text(wanted)

    def download(self, package: str, folder: Path) -> None:
        if package == "python":
            run([sys.executable, "-m", "venv", folder], timeout=INSTALL_SECONDS_MAX)
            run([self.program("python", "pip"), "install", "--quiet", *PYPI], timeout=INSTALL_SECONDS_MAX)
        elif package == "etcd":
            # Unpacked, not installed: Debian's package would start a service.
            folder.mkdir(parents=True)
            say(f"$ apt-get download {' '.join(DEBIAN)}")
            subprocess.run([required("apt-get"), "download", *DEBIAN], cwd=folder, check=True, timeout=INSTALL_SECONDS_MAX)
            for archive in folder.glob("*.deb"):
                run([required("dpkg"), "--extract", archive, folder], timeout=INSTALL_SECONDS_MAX)
        elif package == "etcd-3.5":
            # From Debian 13, because conda-forge and Debian 12 have only 3.4.
            folder.mkdir(parents=True)
            mirror = os.environ.get("DEBIAN_MIRROR", "http://deb.debian.org/debian")
            options = ("--quiet", "--variant=extract", "--mode=chrootless", f"--include={','.join(DEBIAN)}")
            run([required("mmdebstrap"), *options, "trixie", folder, mirror], timeout=INSTALL_SECONDS_MAX)
        else:
            command = [
                required("micromamba"),
                "create",
                "--yes",
                "--quiet",
                "--prefix",
                folder,
                "--override-channels",
                "--channel",
                "conda-forge",
            ]
            run([*command, *CONDA_FORGE[package]], timeout=INSTALL_SECONDS_MAX)
