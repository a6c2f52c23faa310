"""Looks up the medians of a run."""

import statistics
from collections.abc import Iterable, Mapping

from report import figure

from suites.bench.lab import ETCD, QUORATE, Samples


class Medians:
    """The figures of all sections. The names of their cases differ."""

    def __init__(self, sections: Mapping[str, Samples]) -> None:
        self.samples = {case: systems for samples in sections.values() for case, systems in samples.items()}

    def rounds(self, case: str, system: str, field: str) -> list[float]:
        return [one[field] for one in self.samples.get(case, {}).get(system, []) if field in one]

    def median(self, case: str, system: str, field: str) -> float | None:
        return statistics.median(rounds) if (rounds := self.rounds(case, system, field)) else None

    def cells(self, case: str, field: str, systems: Iterable[str] = (QUORATE, ETCD)) -> list[str]:
        medians = (self.median(case, system, field) for system in systems)
        return [f"{value:,}" if isinstance(value, int) else figure(value) for value in medians]
