"""Reads the files in docs/monitoring/, and finds Prometheus's programs."""

import json
import re
import shutil
import subprocess
import tempfile
from pathlib import Path
from typing import NamedTuple

from cluster import ROOT, Failure, say

DOCS = ROOT / "docs"
RULES = DOCS / "monitoring" / "alerts.yml"
RULE_TESTS = DOCS / "monitoring" / "alerts.test.yml"
CONFIGURATION = DOCS / "monitoring" / "prometheus.yml"
DASHBOARD = DOCS / "monitoring" / "dashboard.json"
WORK = ROOT / "target" / "monitoring-test"
INSTALL_SECONDS_MAX = 600


class Query(NamedTuple):
    panel: str
    expression: str


def dashboard_queries(cluster: str) -> list[Query]:
    """The queries of all panels, with the values that Grafana gives its variables."""
    values = {"$cluster": cluster, "$instance": ".*", "$__rate_interval": "1m"}
    panels = json.loads(DASHBOARD.read_text())["panels"]
    # A collapsed row holds its panels.
    panels += [inner for panel in panels for inner in panel.get("panels", [])]
    queries = []
    for panel in panels:
        for target in panel.get("targets", []):
            expression = target["expr"]
            if 'cluster="$cluster"' not in expression or target["datasource"]["uid"] != "${datasource}":
                raise Failure(f'a query of the panel "{panel["title"]}" must use the variables $cluster and $datasource')
            for variable, value in values.items():
                expression = expression.replace(variable, value)
            queries.append(Query(panel["title"], expression))
    return queries


def alerts() -> dict[str, str]:
    """The YAML text of each alert rule, by name. Python has no YAML parser of its own, and promtool checks the syntax."""
    parts = re.split(r"^ *- (alert|record|name): (\S+)\n", RULES.read_text(), flags=re.MULTILINE)
    found: dict[str, str] = {}
    for kind, name, text in zip(parts[1::3], parts[2::3], parts[3::3], strict=True):
        if kind == "alert":
            if name in found:
                raise Failure(f"{RULES.name} has two alerts named {name}; rename one")
            found[name] = text
    return found


def program(name: str) -> Path:
    """`promtool` or `prometheus`: from PATH, or else unpacked from Debian's packages."""
    if installed := shutil.which(name):
        return Path(installed)
    unpacked = WORK / "bin" / name
    if unpacked.exists():
        return unpacked
    advice = f"install Prometheus 2.42 or newer, and put {name} in PATH"
    if not (shutil.which("apt-get") and shutil.which("dpkg")):
        raise Failure(f"{name} is not installed; {advice}")
    unpacked.parent.mkdir(parents=True, exist_ok=True)
    say(f"unpacking {name} from Debian's packages into {unpacked.parent}")
    with tempfile.TemporaryDirectory(dir=WORK) as folder:

        def run(*command: str | Path) -> None:
            done = subprocess.run(command, cwd=folder, check=False, capture_output=True, text=True, timeout=INSTALL_SECONDS_MAX)
            if done.returncode != 0:
                raise Failure(f"{command[0]} failed: {done.stderr.strip()}; {advice}")

        # The machine's own package lists may be missing or stale, and only root can update them.
        Path(folder, "lists", "partial").mkdir(parents=True)
        apt = ["apt-get", "-qq", "-o", f"Dir::State::Lists={folder}/lists", "-o", f"Dir::Cache={folder}"]
        run(*apt, "update")
        extracted = Path(folder, "usr", "bin", name)
        # Debian 12 has both programs in one package. Installing it would start a service.
        for package in ("prometheus", "promtool"):
            if not extracted.exists():
                run(*apt, "download", package)
                run("dpkg", "--extract", next(Path(folder).glob(f"{package}_*.deb")), folder)
        extracted.replace(unpacked)
    return unpacked
