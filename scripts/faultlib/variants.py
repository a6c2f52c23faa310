"""The settings that every row can run with: read leases, and the timers of a WAN."""

import argparse
import dataclasses
import re
import subprocess
from collections.abc import Iterable
from pathlib import Path

from cluster import Failure

DEFAULT = "default"
READ_LEASES = {"off": [False], "on": [True], "both": [False, True]}
RTT_MS_MAX = 2000
# Read leases assume that the rates of clocks differ by no more than this.
LEASE_DRIFT_MAX = 0.1


@dataclasses.dataclass(frozen=True)
class Variant:
    read_leases: bool = False
    rtt_ms: int | None = None

    @property
    def label(self) -> str:
        parts = (["leases"] if self.read_leases else []) + ([f"{self.rtt_ms}ms"] if self.rtt_ms else [])
        return "-".join(parts) or DEFAULT

    def flags(self, own: Iterable[str]) -> list[str]:
        """The flags of a row's nodes, with those of the variant. A row that delays its links keeps its own --rtt."""
        flags = [*own, *(["--read-leases"] if self.read_leases else [])]
        return flags + (["--rtt", f"{self.rtt_ms}ms"] if self.rtt_ms and "--rtt" not in flags else [])

    def env(self) -> dict[str, str]:
        """The same settings, for nodes that another script starts."""
        return ({"QUORATE_READ_LEASES": "true"} if self.read_leases else {}) | ({"QUORATE_RTT": f"{self.rtt_ms}ms"} if self.rtt_ms else {})

    def clock_drift(self) -> float:
        """The seconds that a fast clock gains in a second."""
        return LEASE_DRIFT_MAX if self.read_leases else 1.0


def run_name(row: str, labels: list[str]) -> str:
    """The name of a row's run in messages, and of its folder."""
    return row if labels == [DEFAULT] else f"{row}-{'+'.join(labels)}"


def rtt_ms(text: str) -> int:
    if not (found := re.fullmatch(r"([0-9]+)(ms|s)", text)) or not 1 <= (ms := int(found[1]) * (1000 if found[2] == "s" else 1)) <= RTT_MS_MAX:
        raise argparse.ArgumentTypeError(f'"{text}" must be a time from 1ms to 2s, like 50ms')
    return ms


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--read-leases", choices=list(READ_LEASES), default="off", help="both runs every row twice (default off)")
    parser.add_argument("--rtt", type=rtt_ms, metavar="TIME",
                        help="the nodes' --rtt, like 50ms. Above 10ms they use the protocols of a WAN. It adds no delay")


def chosen(options: argparse.Namespace) -> list[Variant]:
    variants = [Variant(read_leases, options.rtt) for read_leases in READ_LEASES[options.read_leases]]
    if variants[-1].read_leases and not has_read_leases(options.quorate):
        raise Failure(f"{options.quorate} has no --read-leases; use a newer program, or --read-leases off")
    return variants


def has_read_leases(binary: Path) -> bool:
    return "--read-leases" in subprocess.run([binary, "serve", "--help"], capture_output=True, text=True, check=True, timeout=60).stdout
