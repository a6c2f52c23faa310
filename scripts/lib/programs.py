"""Finds etcd, and finds or builds the Quorate binary for a path, a commit or the working tree."""

import argparse
import shutil
import subprocess
from pathlib import Path

from cluster import ROOT, Failure, build_quorate, run

# The binaries of commits are cached here, for all scripts.
CACHE = ROOT / "target" / "programs"


def commit_of(text: str) -> str | None:
    """The full hash of a commit, or None if there is no such commit."""
    command = ["git", "rev-parse", "--verify", "--quiet", "--end-of-options", f"{text}^{{commit}}"]
    done = subprocess.run(command, check=False, cwd=ROOT, capture_output=True, text=True)
    return done.stdout.strip() if done.returncode == 0 else None


def require_programs(parser: argparse.ArgumentParser, *texts: str | None) -> None:
    """Exits with a usage error unless each given text is a file or a commit."""
    for text in texts:
        if text is not None and not Path(text).is_file() and not commit_of(text):
            parser.error(f'"{text}" is neither a program nor a commit')


def program_of(text: str | None) -> Path:
    """The binary at a path, the cached or new build of a commit, or for None a build of the working tree."""
    if text is None or Path(text).is_file():
        return build_quorate(text).resolve()
    commit = commit_of(text)
    cached = CACHE / f"quorate-{commit}"
    if not cached.exists():
        tree, build = CACHE / "tree", CACHE / "build"
        # An earlier run may have been killed.
        shutil.rmtree(tree, ignore_errors=True)
        run(["git", "worktree", "add", "--force", "--detach", tree, commit])
        try:
            # In commits without the `dist` profile, `release` is its equivalent.
            profile = "dist" if "[profile.dist]" in (tree / "Cargo.toml").read_text() else "release"
            run(["cargo", "build", "--profile", profile, "--locked", "--bin", "quorate", "--manifest-path", tree / "Cargo.toml", "--target-dir", build])
            partial = cached.with_suffix(".partial")
            shutil.copy2(build / profile / "quorate", partial)
            partial.replace(cached)
        finally:
            run(["git", "worktree", "remove", "--force", tree])
    return cached


def find_etcd(named: str | None) -> Path:
    """The given etcd binary, or else the one in the PATH."""
    if named:
        return Path(named)
    if installed := shutil.which("etcd"):
        return Path(installed)
    raise Failure("there is no etcd: apt-get install etcd-server, or name one with --etcd PATH")
