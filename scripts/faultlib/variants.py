"""The settings that every row can run with: read leases, local reads, and the timers of a WAN."""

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
    local_reads: bool = False

    def with_local_reads(self) -> "Variant":
        return dataclasses.replace(self, read_leases=True, local_reads=True)

    @property
    def label(self) -> str:
        parts = (["local-reads"] if self.local_reads else ["leases"] if self.read_leases else []) + ([f"{self.rtt_ms}ms"] if self.rtt_ms else [])
        return "-".join(parts) or DEFAULT

    def flags(self, own: Iterable[str]) -> list[str]:
        """The flags of a row's nodes, with those of the variant. A row that delays its links keeps its own --rtt."""
        flags = [*own, *(["--read-leases"] if self.read_leases else []), *(["--local-reads"] if self.local_reads else [])]
        return flags + (["--rtt", f"{self.rtt_ms}ms"] if self.rtt_ms and "--rtt" not in flags else [])

    def env(self) -> dict[str, str]:
        """The same settings, for nodes that another script starts."""
        switches = {"QUORATE_READ_LEASES": self.read_leases, "QUORATE_LOCAL_READS": self.local_reads}
        return {name: "true" for name, enabled in switches.items() if enabled} | ({"QUORATE_RTT": f"{self.rtt_ms}ms"} if self.rtt_ms else {})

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
    reads = parser.add_mutually_exclusive_group()
    reads.add_argument("--read-leases", choices=list(READ_LEASES), help="both runs every row twice (default off)")
    reads.add_argument("--local-reads", action="store_true", help="run every node with local reads and read leases")
    parser.add_argument("--rtt", type=rtt_ms, metavar="TIME",
                        help="the nodes' --rtt, like 50ms. Above 10ms they use the protocols of a WAN. It adds no delay")


def chosen(options: argparse.Namespace) -> list[Variant]:
    if options.local_reads:
        if not has_flag(options.quorate, "--local-reads"):
            raise Failure(f"{options.quorate} has no --local-reads; use a newer program")
        return [Variant(rtt_ms=options.rtt).with_local_reads()]
    variants = [Variant(read_leases, options.rtt) for read_leases in READ_LEASES[options.read_leases or "off"]]
    if variants[-1].read_leases and not has_flag(options.quorate, "--read-leases"):
        raise Failure(f"{options.quorate} has no --read-leases; use a newer program, or --read-leases off")
    return variants


def has_flag(binary: Path, flag: str) -> bool:
    return flag in subprocess.run([binary, "serve", "--help"], capture_output=True, text=True, check=True, timeout=60).stdout
