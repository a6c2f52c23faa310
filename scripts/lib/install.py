"""Installs the client programs into a cache folder, each once."""

import os
import shutil
import subprocess
from pathlib import Path

from cluster import ROOT, Failure, run, say

from lib.packages import virtual_environment

CONDA_FORGE = {
    "kubernetes": ("kubernetes-server=1.34", "kubernetes-client=1.34"),
    "kubelet": ("kubernetes-node=1.34",),
    "helm": ("kubernetes-helm=4.2",),
    "vault": ("vault=2.0",),
    "postgresql": ("postgresql=18",),
    "coredns": ("coredns=1.8.4",),
    "protoc": ("libprotobuf",),
    "java": ("openjdk=17",),
}
PYPI = ("patroni[etcd3]==4.1.*", "psycopg2-binary==2.9.*", "aetcd==1.0.*", "etcd3gw==2.8.*")
DEBIAN = ("etcd-server", "etcd-client")
DEBIAN_MIRROR = os.environ.get("DEBIAN_MIRROR", "http://deb.debian.org/debian")
# From Debian 13, because conda-forge and Debian 12 have only 3.4, which lacks etcdutl. The programs need glibc 2.34, so
# they run on Debian 12. A release ships two of them. The checksums are from Debian's signed package index.
ETCD_3_5_VERSION = "3.5.16-4"
ETCD_3_5_SHA256 = {
    "amd64": {
        "etcd-client": "7eb67e305ba2ce523a5a0b29bf88750ded3f724769c7111a83382b7909f9977b",
        "etcd-server": "0875921bb0d023f2af9b8e15cdfbe417a03e65731345fb832c40f9c2dd72967b",
    },
    "arm64": {
        "etcd-client": "56c3527045c4ddd0aca5a572897b9a72e43a015cb09a01c79acc08eda17904ca",
        "etcd-server": "5e21469a4f59f1cb2ed7af9c6eb9dda7d9734809c011cfa8a39b34f82a161a32",
    },
    "ppc64el": {
        "etcd-client": "d91bac12ebc8b2238e6b95de40ccba15930294217c1d4f639aef1661363011af",
        "etcd-server": "0ac83e93226ea9fd756ae635e3305dbf6ff90a91972ee1db0072b779d71224a1",
    },
    "s390x": {
        "etcd-client": "4c17de57711d995df71b25cdebda69d3a319ca4a63395d003e7a67e1ea887fcf",
        "etcd-server": "9fad2a23eadba36f65be7838195c9398f1279a4e23c9d83a812589bc4156746a",
    },
}
# Also from Debian 13, because the client library of 3.4 has another import path. Go's programs are statically linked.
GO_SUITE, GO_PACKAGES = "trixie", ("golang-1.24-go", "golang-etcd-server-dev")
PROGRAM_FOLDERS = {"etcd": "usr/bin", "etcd-3.5": "usr/bin", "go": "usr/lib/go-1.24/bin", "rust": "debug/examples"}
INSTALL_SECONDS_MAX = 1800


def required(tool: str) -> str:
    if not shutil.which(tool):
        raise Failure(f"{tool} is not installed; it is needed to install the client programs")
    return tool


def download_etcd_3_5(folder: Path, architecture: str | None = None) -> None:
    """Unpacks etcd's packages for an architecture of Debian, by default this machine's."""
    architecture = architecture or subprocess.check_output([required("dpkg"), "--print-architecture"], text=True).strip()
    if architecture not in ETCD_3_5_SHA256:
        raise Failure(f"etcd's packages have no checksums for {architecture}; add them to ETCD_3_5_SHA256 in {__file__}")
    folder.mkdir(parents=True)
    for name, checksum in ETCD_3_5_SHA256[architecture].items():
        url, archive = f"{DEBIAN_MIRROR}/pool/main/e/etcd/{name}_{ETCD_3_5_VERSION}_{architecture}.deb", folder / f"{name}.deb"
        try:
            # apt verifies the checksum, and uses this machine's proxy settings.
            run([required("/usr/lib/apt/apt-helper"), "download-file", url, archive, f"SHA256:{checksum}"], timeout=INSTALL_SECONDS_MAX)
        except subprocess.CalledProcessError as error:
            raise Failure(
                f"can't download {url} with SHA-256 {checksum}; if Debian has replaced that version, update it in {__file__}, "
                "or set DEBIAN_MIRROR to an archive of snapshot.debian.org"
            ) from error
        run(["dpkg", "--extract", archive, folder], timeout=INSTALL_SECONDS_MAX)


def download_go(folder: Path) -> None:
    """Unpacks Go, and the sources of etcd's client and its dependencies. apt gets its own state, so the machine's is unchanged."""
    state = folder / "apt"
    for name in ("lists/partial", "archives/partial", "sources.list.d"):
        (state / name).mkdir(parents=True)
    (state / "status").touch()
    (state / "sources.list").write_text(f"deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] {DEBIAN_MIRROR} {GO_SUITE} main\n")
    settings = {
        "Dir::Etc::sourcelist": state / "sources.list",
        "Dir::Etc::sourceparts": state / "sources.list.d",
        "Dir::State": state,
        "Dir::State::status": state / "status",
        "Dir::Cache": state,
    }
    apt = [required("apt-get"), "-qq", *(f"--option={name}={value}" for name, value in settings.items())]
    run([*apt, "update"], timeout=INSTALL_SECONDS_MAX)
    run([*apt, "install", "--download-only", "--no-install-recommends", *GO_PACKAGES], timeout=INSTALL_SECONDS_MAX)
    for archive in state.glob("archives/golang-*.deb"):
        subprocess.run([required("dpkg"), "--extract", archive, folder], check=True, timeout=INSTALL_SECONDS_MAX)
    shutil.rmtree(state)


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
        sources = ROOT / "scripts" / "tools" / "etcd-rust-client"
        wanted = {
            **{name: " ".join(specs) for name, specs in CONDA_FORGE.items()},
            "python": " ".join(PYPI),
            "etcd": " ".join(DEBIAN),
            "etcd-3.5": ETCD_3_5_VERSION,
            "go": " ".join((GO_SUITE, *GO_PACKAGES)),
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
            virtual_environment(folder, *PYPI)
        elif package == "etcd":
            # Unpacked, not installed: Debian's package would start a service.
            folder.mkdir(parents=True)
            say(f"$ apt-get download {' '.join(DEBIAN)}")
            subprocess.run([required("apt-get"), "download", *DEBIAN], cwd=folder, check=True, timeout=INSTALL_SECONDS_MAX)
            for archive in folder.glob("*.deb"):
                run([required("dpkg"), "--extract", archive, folder], timeout=INSTALL_SECONDS_MAX)
        elif package == "etcd-3.5":
            download_etcd_3_5(folder)
        elif package == "go":
            download_go(folder)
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
