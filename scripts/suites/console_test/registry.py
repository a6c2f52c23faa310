"""Decorators with which the files in pages/ declare their scenarios, views and timed first views."""

from collections.abc import Callable
from typing import NamedTuple

from .browser import Console
from .lab import Lab

Steps = Callable[[Console], None]


class Scenario(NamedTuple):
    name: str
    run: Steps
    short: bool


class View(NamedTuple):
    name: str
    show: Steps
    member_down: bool


class FirstView(NamedTuple):
    name: str
    route: str
    selector: str


SCENARIOS: list[Scenario] = []
VIEWS: list[View] = []
SEEDS: list[Callable[[Lab], None]] = []
FIRST_VIEWS: list[FirstView] = []


def name_of(steps: Steps) -> str:
    return f"{steps.__module__.rpartition('.')[2]}.{steps.__name__}"


def scenario(short: bool = False) -> Callable[[Steps], Steps]:
    """A test. `short` includes it in the run of CI."""

    def add(steps: Steps) -> Steps:
        SCENARIOS.append(Scenario(name_of(steps), steps, short))
        return steps

    return add


def view(member_down: bool = True) -> Callable[[Steps], Steps]:
    """Steps that bring the console into a state for a screenshot. They run several times."""

    def add(steps: Steps) -> Steps:
        VIEWS.append(View(name_of(steps), steps, member_down))
        return steps

    return add


def seed(fill: Callable[[Lab], None]) -> Callable[[Lab], None]:
    """Creates example data. It runs once, before the screenshots."""
    SEEDS.append(fill)
    return fill


def first_view(name: str, route: str, selector: str) -> None:
    """For --bench: the route counts as shown once an element matches the CSS selector."""
    FIRST_VIEWS.append(FirstView(name, route, selector))
