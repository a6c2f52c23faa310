#!/usr/bin/env python3
"""Writes the build context of packaging/etcd.Dockerfile: etcdctl and etcdutl, their licence, and the link `etcd`.

Downloads the Debian packages that lib/install.py pins. DEBIAN_MIRROR names another mirror than deb.debian.org.
"""

import argparse
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

sys.dont_write_bytecode = True
from cluster import ROOT, main
from lib.install import DEBIAN, ETCD_3_5_SHA256, Cache, download_etcd_3_5

PACKAGE = "etcd-3.5"


def write_context(cache: Cache, context: Path) -> None:
    cache.install(PACKAGE)
    copy_tools(cache.folder / PACKAGE, context)


def copy_tools(source: Path, context: Path) -> None:
    """`source` has Debian's packages, and their unpacked files."""
    programs, licenses = context / "bin", context / "licenses"
    programs.mkdir(parents=True)
    licenses.mkdir()
    for name in ("etcdctl", "etcdutl"):
        shutil.copy(source / "usr/bin" / name, programs)
    (programs / "etcd").symlink_to("quorate")
    # Both packages have the same copyright file. It only refers to the text of the Apache licence.
    shutil.copy(source / "usr/share/doc/etcd-client/copyright", licenses)
    shutil.copy(ROOT / "LICENSE-APACHE", licenses)
    fields = ("Package", "Version", "Static-Built-Using")
    records = (subprocess.check_output(["dpkg-deb", "--field", source / f"{name}.deb", *fields], text=True) for name in DEBIAN)
    (licenses / "debian-packages").write_text("\n".join(records))


def body() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("context", type=Path, metavar="DIR", help="the directory to create")
    parser.add_argument("--architecture", choices=ETCD_3_5_SHA256, help="default: this machine's")
    options = parser.parse_args()
    context = options.context
    if context.exists():
        parser.error(f"{context} exists; name a new directory")
    with tempfile.TemporaryDirectory() as folder:
        source = Path(folder) / PACKAGE
        download_etcd_3_5(source, options.architecture)
        copy_tools(source, context)


if __name__ == "__main__":
    main("etcd_tools", body)
