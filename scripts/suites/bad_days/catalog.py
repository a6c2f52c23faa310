"""All cases, by name and by group."""

from collections.abc import Collection

from suites.bad_days import corruption, formula, names, sinks, slow, space
from suites.bad_days.case import Case

CASES = {case.name: case for module in (names, sinks, slow, space, corruption, formula) for case in module.CASES}
GROUPS = tuple(dict.fromkeys(case.group for case in CASES.values()))
DEFAULT_GROUPS = tuple(group for group in GROUPS if group != "formula")


def select(chosen: Collection[str]) -> list[Case]:
    return [case for case in CASES.values() if case.name in chosen or case.group in chosen]
