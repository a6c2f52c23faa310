"""Runs a command that must succeed, and reads a process's numbers from /proc."""

import contextlib
import subprocess
from collections.abc import Iterable, Mapping
from pathlib import Path

from cluster import Failure


def output_of(command: Iterable[object], seconds_max: float, env: Mapping[str, str] | None = None, stdin: str = "") -> str:
    """The command's standard output. If the command fails, the error has the end of its standard error."""
    words = [str(word) for word in command]
    done = subprocess.run(words, env=env, input=stdin, capture_output=True, text=True, check=False, timeout=seconds_max)
    if done.returncode != 0:
        raise Failure(f"{' '.join(words)} exited with {done.returncode}:\n{done.stderr[-2000:]}")
    return done.stdout


def proc_field(pid: int, file: str, field: str) -> int:
    """A number in a file such as /proc/PID/status, in the file's unit; 0 if the process has exited."""
    with contextlib.suppress(OSError, IndexError):
        return int(Path(f"/proc/{pid}/{file}").read_text().partition(f"\n{field}:")[2].split()[0])
    return 0
