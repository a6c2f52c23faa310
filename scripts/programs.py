"""The programs that measurements compare: named, of this tree, or of a commit. No script of its own."""

import shutil
import subprocess
from pathlib import Path

from cluster import ROOT, build_quorate, run

# Where those of commits are kept, each built once for all scripts.
KEPT = ROOT / "target" / "programs"


def commit_of(text: str) -> str | None:
    """The whole name of a commit."""
    command = ["git", "rev-parse", "--verify", "--quiet", "--end-of-options", f"{text}^{{commit}}"]
    done = subprocess.run(command, check=False, cwd=ROOT, capture_output=True, text=True)
    return done.stdout.strip() if done.returncode == 0 else None


def program_of(text: str | None) -> Path:
    """A program that is named, or the one of a commit, built unless an earlier run did; of the tree without a name."""
    if text is None or Path(text).is_file():
        return build_quorate(text).resolve()
    commit = commit_of(text)
    kept = KEPT / f"quorate-{commit}"
    if not kept.exists():
        tree, build = KEPT / "tree", KEPT / "build"
        # An earlier run may have been killed.
        shutil.rmtree(tree, ignore_errors=True)
        run(["git", "worktree", "add", "--force", "--detach", tree, commit])
        try:
            # Without that profile, the one for releases does the same.
            profile = "dist" if "[profile.dist]" in (tree / "Cargo.toml").read_text() else "release"
            run(["cargo", "build", "--profile", profile, "--locked", "--bin", "quorate", "--manifest-path", tree / "Cargo.toml", "--target-dir", build])
            partial = kept.with_suffix(".partial")
            shutil.copy2(build / profile / "quorate", partial)
            partial.replace(kept)
        finally:
            run(["git", "worktree", "remove", "--force", tree])
    return kept
