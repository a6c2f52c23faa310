"""Finds etcd and builds the load generator, for the scripts that compare Quorate with etcd."""

import shutil
from pathlib import Path

from cluster import ROOT, Failure, run

from lib.client_load import PACKAGE

ETCD_FLAGS = ("--initial-cluster-token", "bench", "--quota-backend-bytes", 8 << 30, "--log-level", "error")


def find_etcd(named: str | None) -> Path:
    """The given etcd binary, or else the one in the PATH."""
    if named:
        return Path(named)
    if installed := shutil.which("etcd"):
        return Path(installed)
    raise Failure("there is no etcd: apt-get install etcd-server, or name one with --etcd PATH")


def build_load(example: str = PACKAGE) -> Path:
    """A release build of the load generator, or of another example of its package."""
    target = ROOT / "target" / PACKAGE
    arguments = ["--example", example, "--manifest-path", f"scripts/tools/{PACKAGE}/Cargo.toml", "--target-dir", target]
    run(["cargo", "build", "--release", "--locked", *arguments])
    return target / "release" / "examples" / example
