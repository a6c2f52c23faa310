"""Checks of the chart that need only Helm."""

import json
import os
import re
import subprocess
import tempfile
import tomllib
from pathlib import Path
from typing import Any

from cluster import ROOT
from lib.checks import WAIT_SECONDS, expect, expect_equal

CHART = ROOT / "scripts" / "packaging" / "helm" / "quorate"
MANUAL = ROOT / "docs" / "operate" / "kubernetes.md"

ANONYMOUS: dict[str, Any] = {"auth": {"allowAnonymous": True}}
# Takes the branches of the templates that the defaults do not take.
EVERYTHING: dict[str, Any] = {
    "replicas": 9,
    "bootstrap": False,
    "image": {"digest": "sha256:" + "0" * 64},
    "imagePullSecrets": [{"name": "registry"}],
    "persistence": {"storageClass": "fast"},
    "config": {"connections_max": 2_000_000, "rejoin": False, "audit": ['read:"a"\\<b>'], "zone": "a"},
    "tls": {
        "enabled": True,
        "issuerRef": {"name": "ca"},
        "clusterName": "production",
        "extraDnsNames": ["*.example.org"],
        "caSecret": "ca",
        "clientAuth": True,
        "clientCaSecret": "clients",
    },
    "auth": {"setupSecret": "setup", "jwt": {"keysSecret": "jwt", "issuer": "https://id.example", "audience": "quorate"}},
    "encryption": {"keySecret": "key"},
    "backup": {
        "targets": [{"name": "a", "url": "/a", "keep": {"daily": 7}}, {"name": "b", "url": "/b", "options": {}}],
        "credentialsSecret": "credentials",
        "filesSecret": "files",
    },
    "monitoring": {
        "podMonitor": {"enabled": True, "labels": {"release": "prometheus"}},
        "rules": {"enabled": True, "labels": {"release": "prometheus"}, "docsUrl": "https://docs.example/quorate/"},
        "dashboard": {"enabled": True},
    },
    "spread": {"zones": "required", "nodes": "required"},
    "nodeSelector": {"disk": "ssd"},
    "nodeAffinity": {
        "requiredDuringSchedulingIgnoredDuringExecution": {
            "nodeSelectorTerms": [{"matchExpressions": [{"key": "a", "operator": "Exists"}]}]
        }
    },
    "tolerations": [{"key": "dedicated", "operator": "Exists"}],
    "priorityClassName": "high",
    "service": {"type": "LoadBalancer", "port": 2379, "annotations": {"a": "b"}},
    "networkPolicy": {"clientsFrom": [{"podSelector": {}}], "metricsFrom": [{"namespaceSelector": {}}]},
    "serviceAccount": {"annotations": {"a": "b"}},
    "podLabels": {"a": "b"},
    "podAnnotations": {"a": "b"},
    "extraEnv": [{"name": "RUST_LOG", "value": "debug"}],
    "extraVolumes": [{"name": "more", "emptyDir": {}}],
    "extraVolumeMounts": [{"name": "more", "mountPath": "/more"}],
    "fullnameOverride": "n" * 52,
    "listenAddress": "[::]",
}
NOTHING: dict[str, Any] = {
    "auth": {"allowAnonymous": False},
    "replicas": 1,
    "spread": {"zones": "none", "nodes": "none"},
    "podDisruptionBudget": {"enabled": False},
    "networkPolicy": {"enabled": False},
    "serviceAccount": {"name": "default"},
    "shutdownDelaySeconds": 0,
}
VARIANTS: dict[str, dict[str, Any]] = {
    "defaults": ANONYMOUS,
    "everything": EVERYTHING,
    "nothing": NOTHING,
    "maintenance": ANONYMOUS | {"maintenance": True},
}

# Each choice of who has access, and the QUORATE_ALLOW_ANONYMOUS that it gives. An implied "false" would let a member of an
# open cluster of 0.4.0 start, and reject its clients.
ACCESS_CHOICES = {
    "auth.allowAnonymous=true": ["true"],
    "auth.allowAnonymous=false": ["false"],
    "auth.setupSecret=a": [],
    "auth.setupSecret=a,auth.allowAnonymous=true": ["true"],
    "auth.jwt.keysSecret=a,auth.jwt.issuer=b,auth.jwt.audience=c": [],
    "tls.enabled=true,tls.clientAuth=true": [],
}
NO_ACCESS_CHOICE = ("replicas=3", "auth.allowAnonymous=null", "tls.enabled=true", "tls.enabled=true,tls.clientAuth=true,tls.optional=true")

# Each value, and what the error must contain.
REJECTED = {
    "replicas=0": "replicas",
    "replicas=10": "replicas",
    "replicaCount=3": "replicaCount",
    "tls.enable=true": "enable",
    "persistence.size=20": "size",
    "spread.zones=hard": "zones",
    "monitoring.podMonitor.interval=60s": "interval",
    "backup.targets[0].name=main": "url",
    "backup.targets[0].name=a,backup.targets[0].url=/a,backup.targets[0].options.aws_secret_access_key=a": "stored in a ConfigMap",
    "backup.targets[0].name=a,backup.targets[0].url=/a,backup.targets[0].options.allow_http=true": "allow_http",
    "config.log-format=json": "log-format",
    "config.initial_cluster=a=b:1": "config.initial_cluster is managed by the chart",
    "config.allow_anonymous=true": "see the value auth.allowAnonymous",
    "auth.allowAnonymous=yes": "allowAnonymous",
    "encryption.keySecret=a,config.encryption_key_from=env:A": "are both set",
    "tls.clientAuth=true": "tls.clientAuth needs tls.enabled=true",
    "tls.issuerRef.name=ca": "tls.issuerRef.name needs tls.enabled=true",
    "tls.enabled=true,tls.clientCaSecret=a": "needs tls.clientAuth=true",
    "auth.jwt.keysSecret=a": "needs all of keysSecret, issuer and audience",
    "fullnameOverride=" + "n" * 53: "at most 52",
}


def manual_blocks(language: str) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```", MANUAL.read_text(), re.MULTILINE | re.DOTALL)


def run(program: Path) -> None:
    """`helm lint`, invalid values, the choice of who has access, the configuration file, and the versions"""
    with tempfile.TemporaryDirectory() as home:

        def helm(*arguments: object, values: str = "{}") -> subprocess.CompletedProcess[str]:
            file = Path(home) / "values.yaml"
            file.write_text(values)
            command = [str(word) for word in (program, "--kubeconfig", os.devnull, *arguments, "--values", file)]
            return subprocess.run(command, env={"HOME": home}, capture_output=True, text=True, timeout=WAIT_SECONDS, check=False)

        def render(template: str, values: str) -> str:
            done = helm("template", "quorate", CHART, "--show-only", f"templates/{template}.yaml", values=values)
            expect(done.returncode == 0, f"helm template failed: {done.stderr}")
            return done.stdout

        examples = manual_blocks("yaml")
        expect(examples, f"{MANUAL.name} has no examples of values")
        # The first example is a whole file. The others are additions to one.
        examples[1:] = [text if text.startswith("auth:") else f"{text}auth: {{allowAnonymous: false}}\n" for text in examples[1:]]
        for values in [*map(json.dumps, VARIANTS.values()), *examples]:
            done = helm("lint", "--strict", CHART, values=values)
            expect(done.returncode == 0, f"helm lint failed with {values}: {done.stdout}{done.stderr}")
            # `helm lint` does not fail where a template calls `fail`.
            render("statefulset", values)

        for value, words in REJECTED.items():
            done = helm("template", "quorate", CHART, "--set", value, values=json.dumps(ANONYMOUS))
            error = done.stderr.partition("Error:")[2]
            expect(done.returncode != 0 and words in error, f"--set {value} must fail with '{words}', but gave: {done.stderr}")

        for value in NO_ACCESS_CHOICE:
            done = helm("template", "quorate", CHART, "--set", value)
            names_choices = all(name in done.stderr for name in ("auth.setupSecret", "tls.clientAuth", "auth.allowAnonymous"))
            expect(done.returncode != 0 and names_choices, f"--set {value} must fail and name the choices, but gave: {done.stderr}")
        for value, variable in ACCESS_CHOICES.items():
            done = helm("template", "quorate", CHART, "--set", value)
            expect(done.returncode == 0, f"--set {value} failed: {done.stderr}")
            expect_equal(re.findall(r'name: QUORATE_ALLOW_ANONYMOUS\s+value: "(.*)"', done.stdout), variable, f"the variable with {value}")
            expect("allow_anonymous" not in done.stdout, f"--set {value} writes a key that release 0.4.0 rejects")

        text = render("configmaps", json.dumps(EVERYTHING)).partition("quorate.toml: |\n")[2].partition("---")[0]
        wanted = EVERYTHING["config"] | {"backup": EVERYTHING["backup"]["targets"]}
        settings = {key: value for key, value in tomllib.loads(text).items() if key in wanted}
        # As JSON, because 7 == 7.0 in Python.
        expect_equal(json.dumps(settings, sort_keys=True), json.dumps(wanted, sort_keys=True), "the configuration file")

    version = tomllib.loads((ROOT / "Cargo.toml").read_text())["package"]["version"]
    versions = re.findall(r"^(?:version|appVersion): (.*)", (CHART / "Chart.yaml").read_text(), re.MULTILINE)
    expect_equal(versions, [version] * 2, "version and appVersion in Chart.yaml")
    for name in ("alerts.yml", "dashboard.json"):
        expect_equal((CHART / "files" / name).resolve(), ROOT / "docs" / "monitoring" / name, f"the target of files/{name}")
