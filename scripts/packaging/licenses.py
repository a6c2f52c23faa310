#!/usr/bin/env python3
"""Prints the licence and notice files of every crate that is linked into the program, on any of the targets.

Run it in the repository. It reads the crates' own files, so it needs no network beyond the crate registry. It also
finds the licences of bundled C code. It fails if it has no text for a crate.
"""

import argparse
import json
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

Package = dict[str, Any]

LICENSE_FILE = re.compile(r"(licen[cs]e|copying|copyright|notice|unlicense)(?!.*\.rs$)", re.IGNORECASE)
RULE = "=" * 100
HEADER = """\
Third-party software in Quorate

The program contains the crates below. Each licence text is printed once, after the crates that it applies to.

It also contains:

- the Rust standard library, under MIT OR Apache-2.0; see RUST-COPYRIGHT.html;
- LLVM's libunwind, under Apache-2.0 WITH LLVM-exception; see LICENSE-APACHE;
- Zig's compiler runtime, Copyright (c) Zig contributors, under MIT; see the terms in LICENSE-MIT;
- the protocol definitions of etcd, Copyright The etcd Authors, under Apache-2.0; see LICENSE-APACHE.
"""


def cargo(*arguments: str) -> str:
    return subprocess.run(["cargo", *arguments, "--locked"], check=True, stdout=subprocess.PIPE, text=True).stdout


def linked_packages(targets: list[str]) -> list[Package]:
    """Uses `cargo tree`, because `cargo metadata` also turns on the features that only tests need."""
    options = ("--edges", "normal,no-proc-macro", "--prefix", "none", "--format", "{p}")
    tree = "".join(cargo("tree", "--target", target, *options) for target in targets)
    linked = {tuple(line.split()[:2]) for line in tree.splitlines()}
    packages = json.loads(cargo("metadata", "--format-version", "1", *(f"--filter-platform={target}" for target in targets)))["packages"]
    found = [package for package in packages if (package["name"], f"v{package['version']}") in linked]
    if len(found) != len(linked):
        sys.exit(f"licenses.py: cargo tree lists {len(linked)} crates, but cargo metadata describes {len(found)} of them")
    return sorted((package for package in found if package["source"]), key=lambda package: package["name"])


def standard_text(package: Package) -> str:
    """The text for a crate that names a licence but was published without its file."""
    choices = re.split(r" OR |/", package["license"] or "")
    if "Apache-2.0" in choices:
        return Path("LICENSE-APACHE").read_text(encoding="utf-8")
    if "MIT" in choices:
        authors = ", ".join(package["authors"]) or f"the authors of {package['name']}"
        text = Path("LICENSE-MIT").read_text(encoding="utf-8")
        return f"MIT License\n\nCopyright (c) {authors}\n\n{text[text.index('Permission is hereby') :]}"
    sys.exit(
        f"licenses.py: {package['name']} {package['version']} has no licence file, and there is no standard text for "
        f"{package['license']!r}; add one to standard_text()"
    )


def texts(package: Package) -> list[tuple[str, str]]:
    """The name and the text of each licence file of a crate."""
    root = Path(package["manifest_path"]).parent
    files = {path for path in root.rglob("*") if LICENSE_FILE.match(path.name) or path.parent.name == "LICENSES"}
    if package["license_file"]:
        files.add(root / package["license_file"])
    found = [
        (str(path.relative_to(root)), path.read_text(encoding="utf-8-sig", errors="replace"))
        for path in sorted(files)
        if path.is_file()
    ]
    return found or [("standard text", standard_text(package))]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("targets", nargs="*", default=["host-tuple"], metavar="TARGET", help="Rust's targets (default: this machine's)")
    targets = parser.parse_args().targets
    # Keyed by their words, because copies of one licence differ in white space.
    groups: dict[str, tuple[str, list[str]]] = {}
    for package in linked_packages(targets):
        for name, text in texts(package):
            _, users = groups.setdefault(" ".join(text.split()), (text.strip("\n"), []))
            users.append(f"{package['name']} {package['version']} ({package['license'] or 'see the text'}): {name}")
    sections = ["\n".join([RULE, *users, RULE, "", text, ""]) for text, users in groups.values()]
    sys.stdout.buffer.write("\n".join([HEADER, *sections]).encode())


if __name__ == "__main__":
    main()
