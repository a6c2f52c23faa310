"""Installs Python packages from PyPI into virtual environments under target/, on first use."""

import fcntl
import functools
import importlib
import shutil
import sys
import sysconfig
from pathlib import Path
from types import ModuleType

from cluster import ROOT, run

GRPC_PACKAGES = ("protobuf==7.37.1", "hpack==4.2.0")
INSTALL_SECONDS_MAX = 1800


def virtual_environment(folder: Path, *packages: str) -> Path:
    """The interpreter of an environment with these packages. An interrupted installation starts again."""
    python, marker, wanted = folder / "bin" / "python", folder / "packages.txt", " ".join(packages)
    folder.parent.mkdir(parents=True, exist_ok=True)
    with open(f"{folder}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not marker.exists() or marker.read_text() != wanted:
            shutil.rmtree(folder, ignore_errors=True)
            run([sys.executable, "-m", "venv", folder], timeout=INSTALL_SECONDS_MAX)
            run([python, "-m", "pip", "install", "--quiet", "--disable-pip-version-check", *packages], timeout=INSTALL_SECONDS_MAX)
            marker.write_text(wanted)
    return python


def make_importable(folder: Path) -> None:
    """Puts the packages of a virtual environment on the module path."""
    sys.path[:0] = map(str, folder.glob("lib/*/site-packages"))


@functools.cache
def install_grpc() -> None:
    folder = ROOT / "target" / f"grpc-client-{sysconfig.get_python_version()}"
    virtual_environment(folder, *GRPC_PACKAGES)
    make_importable(folder)


def grpc_module(name: str) -> ModuleType:
    """A module of the packages that the gRPC client needs."""
    install_grpc()
    return importlib.import_module(name)
