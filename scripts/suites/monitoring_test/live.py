"""Checks the rules and the dashboard against a real cluster, healthy and with faults."""

import contextlib
import ctypes
import math
import os
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

from cluster import NODES, Failure, say

from suites.monitoring_test.files import Query, dashboard_queries
from suites.monitoring_test.lab import CLUSTER, Lab, running

HEALTHY_SECONDS = 90
# Above the longest `for` of the alerts under test, plus their rate windows.
ALERT_SECONDS_MAX = 420
# Above the longest `for` of any rule: a pending alert has fired or ended by then.
PENDING_SECONDS_MAX = 960
# A node exports its baselines after ten minutes.
BASELINE_SECONDS = 690
SLOW_FSYNC_MICROSECONDS = 1_200_000
AT_FDCWD, RENAME_EXCHANGE = -100, 2
# These have no series in a cluster that is new and healthy. A run with all faults gives them some.
LATE_METRICS = ("ALERTS", "quorate_alarm", "quorate_baseline_")


@contextlib.contextmanager
def slow_disk(lab: Lab) -> Iterator[None]:
    disk = lab.shims[lab.followers()[0]]
    disk.set(sync_delay_us=SLOW_FSYNC_MICROSECONDS)
    try:
        yield
    finally:
        disk.set(sync_delay_us=0)


def exchange(one: Path, other: Path) -> None:
    if ctypes.CDLL(None, use_errno=True).renameat2(AT_FDCWD, bytes(one), AT_FDCWD, bytes(other), RENAME_EXCHANGE) != 0:
        raise Failure(f"cannot exchange {one} and {other}: {os.strerror(ctypes.get_errno())}")


@contextlib.contextmanager
def unusable_archive(lab: Lab) -> Iterator[None]:
    """Puts a file in the place of the archive, atomically. Nodes would start a new archive if the directory were missing."""
    obstacle = lab.folder / "obstacle"
    obstacle.touch()
    exchange(lab.archive, obstacle)
    yield
    exchange(lab.archive, obstacle)


@contextlib.contextmanager
def two_members_killed(lab: Lab) -> Iterator[None]:
    """The leader survives, so that it has to notice the loss itself."""
    names = lab.followers()[:2]
    for name in names:
        lab.stop(name)
    yield
    lab.start(*names)


class Fault(NamedTuple):
    inject: Callable[[Lab], contextlib.AbstractContextManager[None]]
    alert: str


# The quorum comes last, because a recent outage suppresses other alerts.
FAULTS = {
    "backup": Fault(unusable_archive, "QuorateBackupLate"),
    "disk": Fault(slow_disk, "QuorateDiskVerySlow"),
    "quorum": Fault(two_members_killed, "QuorateQuorumLost"),
}


def active_alerts(lab: Lab, expected: str | None = None) -> dict[str, str]:
    """The state of each pending or firing alert. Fails if any alert other than one instance of `expected` fires."""
    alerts = lab.api("alerts")["alerts"]
    firing = [alert for alert in alerts if alert["state"] == "firing"]
    if [alert["labels"]["alertname"] for alert in firing] not in ([], [expected]):
        raise Failure(f"expected {expected or 'no alert'}, but these fire: {[alert['labels'] for alert in firing]}")
    for alert in firing:
        description = alert["annotations"]["description"]
        if CLUSTER not in description or "error expanding template" in description:
            raise Failure(f"the description of {expected} is broken: {description}")
    return {alert["labels"]["alertname"]: alert["state"] for alert in alerts}


def check_healthy(lab: Lab) -> None:
    def is_scraped() -> bool:
        return len(lab.api("query", query="up == 1")["result"]) == len(NODES)

    lab.waiter.until("Prometheus scrapes all nodes", is_scraped, 60)
    until = time.monotonic() + HEALTHY_SECONDS
    # The run is shorter than many a `for`, so a pending alert must end too.
    lab.waiter.until("no alert is pending", lambda: not active_alerts(lab) and time.monotonic() > until, HEALTHY_SECONDS + PENDING_SECONDS_MAX)
    say("healthy: no alert is firing or pending")


def check_fault(lab: Lab, name: str) -> None:
    inject, alert = FAULTS[name]
    with inject(lab):
        fired = lab.waiter.seconds_until(f"{alert} fires", lambda: active_alerts(lab, alert).get(alert) == "firing", ALERT_SECONDS_MAX)
        descriptions = [one["annotations"]["description"] for one in lab.api("alerts")["alerts"] if one["state"] == "firing"]
        say(f"{name}: only {alert} fired, after {fired:.0f} s: {' '.join(descriptions)}")
    resolved = lab.waiter.seconds_until(f"{alert} resolves", lambda: alert not in active_alerts(lab, alert), ALERT_SECONDS_MAX)
    say(f"{name}: {alert} resolved {resolved:.0f} s after the repair")


def without_data(lab: Lab, queries: list[Query], since: float) -> list[Query]:
    def has_data(query: Query) -> bool:
        found = lab.api("query_range", query=query.expression, start=since, end=time.time(), step=15)["result"]
        return any(math.isfinite(float(value)) for series in found for _, value in series["values"])

    return [query for query in queries if not has_data(query)]


def require_data(empty: list[Query]) -> None:
    if empty:
        raise Failure("these dashboard queries return no data:\n" + "\n".join(f"- {panel}: {expression}" for panel, expression in empty))


def check_rule_health(lab: Lab) -> None:
    """Fails if a rule could not be evaluated, for example because of duplicate series."""
    for group in lab.api("rules")["groups"]:
        for rule in group["rules"]:
            if rule["health"] != "ok":
                raise Failure(f"the rule {rule['name']} is {rule['health']}: {rule.get('lastError')}")


def run(quorate: Path, folder: Path, port_base: int, faults: list[str]) -> None:
    queries = dashboard_queries(CLUSTER)
    late = [query for query in queries if any(metric in query.expression for metric in LATE_METRICS)]
    with running(quorate, folder, port_base) as lab:
        started = time.time()
        say(f"Prometheus is at http://{lab.prometheus}; the logs are in {folder}")
        check_healthy(lab)
        check_rule_health(lab)
        require_data(without_data(lab, [query for query in queries if query not in late], started))
        say(f"dashboard: {len(queries) - len(late)} of {len(queries)} queries return data; the others are checked after the faults")
        for name in FAULTS:
            if name in faults:
                check_fault(lab, name)
        check_rule_health(lab)
        is_complete = set(faults) == set(FAULTS)
        if is_complete:
            lab.waiter.until("the baselines are exported", lambda: time.time() > started + BASELINE_SECONDS, BASELINE_SECONDS)
        empty = without_data(lab, late, started)
        if is_complete:
            require_data(empty)
        for query in empty:
            say(f'NOT checked, because it needs a run with all faults: a query of the panel "{query.panel}"')
    say(f"passed: {len(queries) - len(empty)} of {len(queries)} dashboard queries returned data")
