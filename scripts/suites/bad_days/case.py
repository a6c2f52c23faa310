"""The description of a case, and the result of running it."""

import dataclasses
import enum
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from suites.bad_days.lab import Lab


class Violation(Exception):
    """The cluster did not do what the case expects. Any other exception means that the case could not be set up."""


class System(enum.Enum):
    SERVE = "serve"
    ETCD_MODE = "etcd-mode"
    ETCD = "etcd"


class Outcome(enum.Enum):
    PASSED = "ok"
    FAILED = "FAILED"
    ERROR = "ERROR"


@dataclasses.dataclass(frozen=True)
class Settings:
    quorate: Path
    etcd: Path | None
    shim: Path
    formula_disk_mib: int


@dataclasses.dataclass(frozen=True)
class Case:
    name: str
    group: str
    summary: str
    body: Callable[["Lab"], None]
    # With a control, Quorate runs in etcd mode. Otherwise it runs as `quorate serve`.
    has_control: bool = True
    # A busy case uses a core or more. The others mostly wait.
    is_busy: bool = False
    # A case that needs a high rate of writes runs while no other one does.
    runs_alone: bool = False
    seconds_max: float = 300


@dataclasses.dataclass(frozen=True)
class Result:
    outcome: Outcome
    detail: str

    def __str__(self) -> str:
        detail = " ".join(self.detail.replace("|", "/").split())
        return f"{self.outcome.value}: {detail}" if detail else self.outcome.value
