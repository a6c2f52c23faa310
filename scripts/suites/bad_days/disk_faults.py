"""Slow, hanging, unreadable and full disks for one member."""

import errno
import itertools
import os
import shutil
from collections.abc import Iterable
from pathlib import Path

from faultlib.shim import Shim
from lib.waiting import Waiter

from suites.bad_days.lab import Lab


def inject(lab: Lab, name: str, calls: str, fault: str, files: Iterable[Path] = ()) -> Path:
    """Attaches strace to a running member, to tamper with system calls on these files, or on all. Returns the trace."""
    pid, trace = lab.process(name).pid, lab.folder / f"strace-{name}.log"
    paths = [word for file in files for word in ("-P", file)]
    command = ["strace", "-f", "-qq", "-e", "signal=none", "-e", f"trace={calls}", "-e", f"inject={calls}:{fault}", *paths, "-p", pid]
    lab.processes.start(trace.stem, command)
    status = Path(f"/proc/{pid}/status")
    Waiter(10, logs=lab.folder).until(f"strace has attached to {name}", lambda: "TracerPid:\t0\n" not in status.read_text())
    return trace


class SlowDisk:
    """Delays a member's disk calls. Create it before the member starts.

    Quorate gets the preloaded shim. Go calls the kernel directly, so etcd gets strace.
    """

    def __init__(self, lab: Lab, name: str, folder: str = "") -> None:
        self.lab, self.name = lab, name
        if lab.is_quorate:
            self.shim = Shim(lab.settings.shim, Path("/run") / f"shim-{name}", lab.nodes[name].data / folder)
            lab.nodes[name].environment |= self.shim.env()

    def delay_fsyncs(self, seconds: float) -> None:
        """Call it again after a restart of the member."""
        if self.lab.is_quorate:
            self.shim.set(sync_delay_us=round(seconds * 1e6))
        else:
            inject(self.lab, self.name, "fsync,fdatasync", f"delay_enter={round(seconds * 1e6)}")

    def hang_state(self) -> None:
        """Writes and fsyncs of the state store do not return before the case ends."""
        microseconds = 1000 * 10**6
        if self.lab.is_quorate:
            self.shim.set(sync_delay_us=microseconds, write_delay_us=microseconds)
        else:
            database = self.lab.nodes[self.name].data / "member" / "snap" / "db"
            inject(self.lab, self.name, "pwrite64,fsync,fdatasync", f"delay_enter={microseconds}", [database])


class ForeignFiles:
    """Another program's files on a member's disk."""

    def __init__(self, disk: Path) -> None:
        self.folder = disk / "foreign"
        self.folder.mkdir()
        self.large = self.folder / "large"
        self.large.touch()
        self.numbers = itertools.count()

    def leave_free(self, share: float) -> None:
        """Grows a file until at most this share of the disk is free."""
        with self.large.open("r+b") as file:
            while (excess := (usage := shutil.disk_usage(self.folder)).free - int(share * usage.total)) > 0:
                try:
                    os.posix_fallocate(file.fileno(), self.large.stat().st_size, excess)
                except OSError as error:
                    # The member has written meanwhile.
                    if error.errno != errno.ENOSPC:
                        raise

    def take_all_inodes(self) -> None:
        try:
            for number in self.numbers:
                (self.folder / str(number)).touch()
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise

    def remove(self) -> None:
        shutil.rmtree(self.folder)
