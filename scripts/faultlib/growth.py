"""Samples the memory, disk space, open files and threads of each node during a soak, and plots them."""

import contextlib
import dataclasses
import os
import statistics
import threading
import time
from pathlib import Path
from typing import Any

import plot
from lib.processes import proc_field

from faultlib.lab import Lab

SAMPLE_SECONDS = 5
SAMPLES_MIN = 10
MIB = 1 << 20
COLORS = (plot.BLUE, plot.ORANGE, plot.GREEN)


@dataclasses.dataclass(frozen=True)
class Sample:
    seconds: float
    node: str
    memory_mib: float
    disk_mib: float
    open_files: int
    threads: int


def disk_bytes(folder: Path) -> int:
    """A file with several links counts once."""
    blocks: dict[int, int] = {}
    for below, _, files in os.walk(folder):
        for file in files:
            # Files come and go while nodes run.
            with contextlib.suppress(OSError):
                status = os.lstat(os.path.join(below, file))
                blocks[status.st_ino] = status.st_blocks
    return sum(blocks.values()) * 512


class Sampler(threading.Thread):
    """Samples every node until `over` is set."""

    def __init__(self, lab: Lab) -> None:
        super().__init__(daemon=True)
        self.lab = lab
        self.over = threading.Event()
        self.samples: list[Sample] = []

    def run(self) -> None:
        started = time.monotonic()
        while not self.over.wait(SAMPLE_SECONDS):
            for name, node in self.lab.nodes.items():
                # A fault can end the process at any moment.
                with contextlib.suppress(OSError):
                    if (pid := node.pid) and (memory_kib := proc_field(pid, "status", "VmRSS")):
                        open_files = len(os.listdir(f"/proc/{pid}/fd"))
                        threads = proc_field(pid, "status", "Threads")
                        disk_mib = disk_bytes(node.data) / MIB
                        self.samples.append(Sample(time.monotonic() - started, name, memory_kib / 1024, disk_mib, open_files, threads))


def growth_of_node(samples: list[Sample], field: str) -> dict[str, float] | None:
    """The growth of a field per hour by least squares, and its medians at both ends. The first tenth is the warm-up."""
    samples = [sample for sample in samples if sample.seconds > samples[-1].seconds / 10]
    if len(samples) < SAMPLES_MIN:
        return None
    values = [getattr(sample, field) for sample in samples]
    hours = [sample.seconds / 3600 for sample in samples]
    quarter = len(values) // 4
    return {
        "mib_per_hour": round(statistics.linear_regression(hours, values).slope, 2),
        "first_quarter_mib": round(statistics.median(values[:quarter]), 1),
        "last_quarter_mib": round(statistics.median(values[-quarter:]), 1),
        "most_mib": round(max(values), 1),
    }


def growth(samples: list[Sample], field: str) -> dict[str, float] | None:
    """That of the node that grows fastest. A mean would hide a leak in the leader or the archiving member."""
    names = {sample.node for sample in samples}
    found = (growth_of_node([sample for sample in samples if sample.node == name], field) for name in names)
    return max(filter(None, found), key=lambda figures: figures["mib_per_hour"], default=None)


def panel(samples: list[Sample], field: str, title: str, unit: str) -> dict[str, Any]:
    """One line for each node, with the highest sample of each minute."""
    series = []
    for name, color in zip(sorted({sample.node for sample in samples}), COLORS):
        highest: dict[int, float] = {}
        for sample in samples:
            if sample.node == name:
                minute = int(sample.seconds // 60)
                highest[minute] = max(highest.get(minute, 0), getattr(sample, field))
        series.append({"label": name, "x": list(highest), "y": list(highest.values()), "color": color, "marker": ""})
    return {"title": title, "x_label": "minutes", "y_label": unit, "series": series}


def figure(samples: list[Sample], file: str, title: str) -> dict[str, Any]:
    panels = [
        panel(samples, "memory_mib", "Resident memory", "MiB"),
        panel(samples, "disk_mib", "Data directory", "MiB"),
        panel(samples, "open_files", "Open files", "file descriptors"),
        panel(samples, "threads", "Threads", "threads"),
    ]
    return {"file": file, "title": title, "columns": 2, "panels": panels}
