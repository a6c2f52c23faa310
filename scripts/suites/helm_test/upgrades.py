"""Upgrades of a release that has the chart and the program of 0.4.0, and their rollbacks."""

import subprocess
from pathlib import Path
from typing import Any

from cluster import ROOT
from lib.checks import WAIT_SECONDS, expect_equal

from .chart import ANONYMOUS, CHART
from .release import Release
from .scenarios import (
    SETUP_SECRET,
    expect_outside_read,
    ids,
    install,
    roll,
    wait_until_stuck,
)

OLD_COMMIT = "bf979ed9"
ROLLING_UPDATE = "--for=condition=Ready --timeout"
ROLLBACK = "helm rollback quorate; kubectl rollout status statefulset/quorate --timeout=10m"


def old_chart(folder: Path) -> Path:
    chart = CHART.relative_to(ROOT)
    archive = subprocess.check_output(["git", "archive", OLD_COMMIT, chart, "docs/monitoring"], cwd=ROOT, timeout=WAIT_SECONDS)
    subprocess.run(["tar", "--extract", "--directory", folder], input=archive, check=True, timeout=WAIT_SECONDS)
    return folder / chart


def install_old(release: Release, values: dict[str, Any]) -> dict[str, int]:
    """Returns the members' ids. Later commands use the new chart and image."""
    new_image, release.image = release.image, str(release.old_image)
    release.variables["CHART"] = str(old_chart(release.folder))
    members = ids(install(release, values))
    release.image, release.variables["CHART"] = new_image, str(CHART)
    return members


def expect_members(release: Release, members: dict[str, int], image: str | None) -> None:
    expect_equal(ids(release.wait_for_voters(3)), members, "the member ids")
    images = {worker.spec["image"] for worker in release.kubelet.pods().values()}
    expect_equal(images, {image}, "the images of the pods")
    release.write(f"phase-{len(release.written)}")
    release.expect_data()


def upgrade(release: Release, values: dict[str, Any], members: dict[str, int]) -> None:
    release.lab.step("upgrading")
    release.write_values(values | {"bootstrap": False})
    roll(release, ROLLING_UPDATE)
    expect_members(release, members, release.image)


def roll_back(release: Release, members: dict[str, int]) -> None:
    release.lab.step("helm rollback")
    release.shell(ROLLBACK)
    expect_members(release, members, release.old_image)


def anonymous(release: Release) -> None:
    """an open release of 0.4.0 must choose, keeps its clients with auth.allowAnonymous, and goes back with that value"""
    members = install_old(release, {})
    release.write("installed")
    release.write_values({})
    release.expect_failure('helm upgrade quorate "$CHART" --values values.yaml', "auth.allowAnonymous=true")

    release.lab.step("upgrading with a setup secret, although authentication is disabled")
    release.follow_manual("> setup.secret")
    release.write_values(SETUP_SECRET)
    release.shell('helm upgrade quorate "$CHART" --values values.yaml')
    wait_until_stuck(release, "quorate-2", "QUORATE_ALLOW_ANONYMOUS")
    expect_outside_read(release, 200)
    roll_back(release, members)

    upgrade(release, ANONYMOUS, members)
    expect_outside_read(release, 200)
    release.lab.step("the old image with the new chart")
    release.image = str(release.old_image)
    upgrade(release, ANONYMOUS, members)
    expect_outside_read(release, 200)


def authenticated(release: Release) -> None:
    """a release of 0.4.0 with authentication upgrades with the same values, and rolls back"""
    release.follow_manual("> setup.secret")
    members = install_old(release, SETUP_SECRET)
    release.follow_manual("auth enable")
    release.write("installed")
    upgrade(release, SETUP_SECRET, members)
    expect_outside_read(release, 200, token=(release.folder / "root.token").read_text().strip())
    roll_back(release, members)


def client_certificates(release: Release) -> None:
    """a release of 0.4.0 with tls.clientAuth upgrades with the same values, and rolls back"""
    values = {"tls": {"enabled": True, "clientAuth": True}}
    release.follow_manual("quorate tls init")
    members = install_old(release, values)
    release.write("installed")
    upgrade(release, values, members)
    # The pod has a certificate, and is at another address than the member.
    endpoint = f"https://quorate-1.quorate-peers.{release.kubelet.namespace}.svc.cluster.local:7480"
    release.shell(f"kubectl exec quorate-0 -- quorate get test/installed/0 --endpoint {endpoint}")
    roll_back(release, members)
