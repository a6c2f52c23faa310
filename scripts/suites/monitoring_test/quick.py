"""The checks that need no cluster."""

import json
import re
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

from cluster import Failure, say

from suites.monitoring_test.files import (
    CONFIGURATION,
    DOCS,
    RULE_TESTS,
    RULES,
    alerts,
    dashboard_queries,
    program,
)

PROMTOOL_SECONDS_MAX = 300
MANUAL = DOCS / "operate" / "monitoring.md"
METRICS = DOCS / "reference" / "metrics.md"
ALARMS = DOCS / "reference" / "alarms.md"
EQUIVALENTS = DOCS / "reference" / "etcd-equivalents.md"
# What the alerts and dashboards in etcd's contrib/mixin query, besides `up` and the process metrics.
MIXIN_SERIES = {
    "etcd_disk_backend_commit_duration_seconds",
    "etcd_disk_wal_fsync_duration_seconds",
    "etcd_mvcc_db_total_size_in_bytes",
    "etcd_mvcc_db_total_size_in_use_in_bytes",
    "etcd_network_client_grpc_received_bytes_total",
    "etcd_network_client_grpc_sent_bytes_total",
    "etcd_network_peer_received_bytes_total",
    "etcd_network_peer_round_trip_time_seconds",
    "etcd_network_peer_sent_bytes_total",
    "etcd_network_peer_sent_failures_total",
    "etcd_server_has_leader",
    "etcd_server_leader_changes_seen_total",
    "etcd_server_proposals_applied_total",
    "etcd_server_proposals_committed_total",
    "etcd_server_proposals_failed_total",
    "etcd_server_proposals_pending",
    "etcd_server_quota_backend_bytes",
    "grpc_server_handled_total",
    "grpc_server_handling_seconds",
    "grpc_server_started_total",
}


def promtool(*arguments: str | Path) -> Iterator[str]:
    done = subprocess.run([program("promtool"), *arguments], check=False, capture_output=True, text=True, timeout=PROMTOOL_SECONDS_MAX)
    if done.returncode != 0:
        yield f"promtool {' '.join(map(str, arguments))}:\n{done.stdout}{done.stderr}"


def promtool_problems() -> Iterator[str]:
    yield from promtool("check", "rules", RULES)
    yield from promtool("check", "config", "--syntax-only", CONFIGURATION)
    yield from promtool("test", "rules", RULE_TESTS)
    # promtool parses queries only as part of a rule file. JSON is YAML.
    queries = enumerate(dashboard_queries("a"))
    rules = [{"record": f"query_{number}", "expr": query.expression} for number, query in queries]
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, "dashboard-queries.yml")
        file.write_text(json.dumps({"groups": [{"name": "dashboard", "rules": rules}]}))
        yield from promtool("check", "rules", file)


def anchors(page: Path) -> set[str]:
    prose = re.sub(r"^```.*?^```", "", page.read_text(), flags=re.MULTILINE | re.DOTALL)
    headings = re.findall(r"^#+ (.+)$", prose, flags=re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


def table_keys(page: Path, header: str) -> set[str]:
    """The quoted names in the first column of the manual's table that begins with `header`."""
    _, found, rest = page.read_text().partition(f"\n{header}")
    if not found:
        raise Failure(f"{page.name} has no table that begins with '{header}'")
    rows = rest.split("\n\n")[0].splitlines()[2:]
    return {name for row in rows for name in re.findall(r"`(\w+)`", row.split("|")[1])}


def rule_problems() -> Iterator[str]:
    tests, runbooks, rules = RULE_TESTS.read_text(), anchors(DOCS / "runbooks.md"), alerts()
    for name, text in rules.items():
        if f'{{alertname="{name}",' not in tests:
            yield f"{name} has no test in which it fires; add one to {RULE_TESTS.name}"
        if not re.search(rf"alertname: {name}, eval_time: \w+, exp_alerts: \[\]", tests):
            yield f"{name} has no test in which it stays quiet (exp_alerts: []); add one to {RULE_TESTS.name}"
        if not re.search(r"severity: (critical|warning)\b", text):
            yield f"{name} needs the severity critical or warning"
        if "summary:" not in text or "description:" not in text:
            yield f"{name} needs a summary and a description"
        link = re.search(r"runbook_url: docs/runbooks\.md#(\S+)", text)
        if not link or link[1] not in runbooks:
            yield f"the runbook_url of {name} must name a section of docs/runbooks.md"
    if re.search(r'severity="critical"[^}]*instance=', tests):
        yield "a critical alert has an instance label, so one fault can page once per node; aggregate it by cluster"
    for file in (RULES, RULE_TESTS, MANUAL, METRICS, ALARMS, EQUIVALENTS, DOCS / "runbooks.md"):
        for name in sorted(set(re.findall(r"\bQuorate[A-Z]\w+", file.read_text())) - set(rules)):
            yield f"{file.name} mentions {name}, which is not an alert in {RULES.name}"


def metric_problems() -> Iterator[str]:
    documented = table_keys(METRICS, "| series |")
    sources = {RULES.name: RULES.read_text()} | {"the dashboard": " ".join(query.expression for query in dashboard_queries("a"))}
    for source, text in sources.items():
        # The names of recording rules have colons.
        for name in sorted(set(re.findall(r"(?<![:\w])quorate_\w+", text))):
            if not {name, re.sub(r"_(bucket|sum|count)$", "", name)} & documented:
                yield f"{source} uses {name}, which {METRICS.name} does not list"
    # tests/cluster_process/listen_urls.rs checks that a node serves every series of that table.
    for name in sorted(MIXIN_SERIES - table_keys(METRICS, "| etcd's series |")):
        yield f"etcd's mixin uses {name}, which {METRICS.name} does not list"


def alarm_problems() -> Iterator[str]:
    documented, tests = table_keys(ALARMS, "| alarm |"), RULE_TESTS.read_text()
    known = set("|".join(re.findall(r'name!~"([^"]+)"', alerts()["QuorateUnknownAlarm"])).split("|"))
    for name in sorted(documented):
        if name not in known or f'name="{name}"' not in tests:
            yield f"the alarm {name} needs a rule, a unit test, and an entry in the list of QuorateUnknownAlarm"
    matched = set("|".join(re.findall(r'\bname=~?"([^"]+)"', RULES.read_text())).split("|"))
    for name in sorted((known | matched) - documented):
        yield f"{RULES.name} uses the alarm {name}, which {ALARMS.name} does not list"


def run() -> None:
    problems = [*promtool_problems(), *rule_problems(), *metric_problems(), *alarm_problems()]
    if CONFIGURATION.read_text().split("\n", 1)[1] not in MANUAL.read_text():
        problems.append(f"the scrape configuration in {MANUAL.name} differs from {CONFIGURATION.name}")
    if problems:
        raise Failure(f"{len(problems)} problem(s):\n" + "\n".join(f"- {problem}" for problem in problems))
    say(f"passed: {len(alerts())} alert rules and {len(dashboard_queries('a'))} dashboard queries")
