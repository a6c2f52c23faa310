"""The Python packages of the gRPC client, installed from PyPI into target/ on first use."""

import fcntl
import functools
import importlib
import shutil
import sys
import sysconfig
from types import ModuleType

from cluster import ROOT, run

PINNED = ("protobuf==7.37.1", "hpack==4.2.0")
ENVIRONMENT = ROOT / "target" / f"grpc-client-{sysconfig.get_python_version()}"
INSTALL_SECONDS_MAX = 600


@functools.cache
def install() -> None:
    """Puts the packages on the module path. An interrupted installation starts again."""
    marker, folder = ENVIRONMENT / " ".join(PINNED), ENVIRONMENT / "packages"
    ENVIRONMENT.parent.mkdir(exist_ok=True)
    with open(f"{ENVIRONMENT}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not marker.exists():
            shutil.rmtree(ENVIRONMENT, ignore_errors=True)
            run([sys.executable, "-m", "venv", ENVIRONMENT])
            pip = [ENVIRONMENT / "bin" / "python", "-m", "pip", "install", "--quiet", "--disable-pip-version-check"]
            run([*pip, "--target", folder, *PINNED], timeout=INSTALL_SECONDS_MAX)
            marker.touch()
    sys.path.insert(0, str(folder))


def module(name: str) -> ModuleType:
    install()
    return importlib.import_module(name)
