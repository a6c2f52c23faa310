"""A hard memory limit for a child process, with cgroup v1 or v2. The limit includes the page cache."""

import contextlib
import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

from cluster import Failure

MOUNT = Path("/sys/fs/cgroup")


@contextlib.contextmanager
def memory_limit(limit: int, parent: Path | None = None) -> Iterator[list[str]]:
    """Yields the words to put before a command. Its process must have exited when the block ends.

    The new cgroup is a child of `parent`, or of this process's own cgroup. With v2, a cgroup that has processes cannot
    limit its children, so systemd creates the cgroup unless a parent is given.
    """
    parent = parent or own_v1_cgroup()
    if parent is None:
        yield systemd_scope(limit)
        return
    group = parent / f"quorate-bench-{os.getpid()}"
    with contextlib.ExitStack() as cleanup:
        try:
            group.mkdir()
            cleanup.callback(group.rmdir)
            is_v2 = (group / "cgroup.controllers").exists()
            (group / ("memory.max" if is_v2 else "memory.limit_in_bytes")).write_text(str(limit))
            if (swap := group / ("memory.swap.max" if is_v2 else "memory.swappiness")).exists():
                swap.write_text("0")
        except OSError as error:
            raise Failure(f"cannot create a memory cgroup: {error}; run as root, or name a parent with --cgroup") from error
        yield ["sh", "-c", 'echo $$ >"$0" && exec "$@"', str(group / "cgroup.procs")]


def own_v1_cgroup() -> Path | None:
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controllers, path = line.split(":", 2)
        if "memory" in controllers.split(","):
            # A container can have its own cgroup mounted as the root.
            own = MOUNT / "memory" / path.lstrip("/")
            return own if own.exists() else MOUNT / "memory"
    return None


def systemd_scope(limit: int) -> list[str]:
    words = ["systemd-run", "--user" if os.geteuid() else "--system", "--scope", "--quiet", "--collect"]
    words += [f"--property=MemoryMax={limit}", "--property=MemorySwapMax=0"]
    # Without the memory controller, systemd ignores the limit.
    check = [*words, "sh", "-c", f'grep -q "^[0-9]" "{MOUNT}$(cut -d: -f3- /proc/self/cgroup)/memory.max"']
    if not shutil.which(words[0]) or subprocess.run(check, check=False).returncode != 0:
        raise Failure("systemd-run cannot limit memory; use --cgroup with a cgroup that has memory in cgroup.subtree_control")
    return words
