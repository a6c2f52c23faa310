"""Stores of Kubernetes' objects by their number: speed, memory and disk use, and then the time to recover."""

import shutil
import time
from collections.abc import Callable

import report
from lib.client_load import Figures, Generator
from lib.stores import Cluster
from lib.waiting import Waiter

from suites.bench.commands import Admin
from suites.bench.lab import QUORATE, STEP_SECONDS_MAX, Lab, Samples, record, wait_idle

OBJECT_BYTES, CLIENTS = 2 << 10, 64
# Three members with their logs and snapshots, the archive, and a margin.
DISK_COPIES = 20
# Each load runs once, so it runs for this many times --seconds.
LENGTH_FACTOR = 5


def case(objects: int) -> str:
    return f"{objects:,} objects"


def seconds_of(*steps: Callable[[], object]) -> float:
    started = time.monotonic()
    for step in steps:
        step()
    return time.monotonic() - started


def speed(lab: Lab, cluster: Cluster, generator: Generator) -> Figures:
    processes, figures = cluster.processes, {}
    figures["fill_seconds"] = generator.complete(STEP_SECONDS_MAX, "fill", CLIENTS)["seconds"]
    for kind, clients in (("get", CLIENTS), ("list", len(cluster.members)), ("cas", CLIENTS)):
        wait_idle(processes)
        found = generator.run_for(LENGTH_FACTOR * lab.seconds, kind, clients)
        figures |= {f"{kind}_{field}": found[field] for field in ("rate", "cpu", "p99_ms")}
    figures["memory_mib"] = processes.memory_mib()[1]
    figures["disk_mib"] = max(processes.disk_bytes(member.name) for member in cluster.members) / (1 << 20)
    return figures


def restart_seconds(cluster: Cluster, *names: str) -> float:
    """From the start after a SIGKILL until the members are ready."""
    wait_idle(cluster.processes)
    for name in names:
        cluster.launcher.stop(name)
    return seconds_of(lambda: cluster.launcher.start(*names))


def replace_and_restore(lab: Lab, cluster: Cluster, generator: Generator) -> Figures:
    """Quorate's recovery from the loss of one disk, and then of all disks."""
    launcher, archive = cluster.launcher, cluster.processes.folder / "archive"
    first, last = launcher.nodes["n1"], launcher.nodes["n3"]
    admin = Admin(lab.quorate, first.url)
    waiter = Waiter(STEP_SECONDS_MAX, check=cluster.require_running, logs=cluster.processes.folder)

    def wait_for_all_objects(url: str) -> None:
        member = Admin(lab.quorate, url)
        waiter.until(f"{url} has all objects", lambda: member.local_count(generator.prefix) == generator.keys)

    cluster.settle(cluster.members[0])
    launcher.stop(last.name)
    shutil.rmtree(last.data)
    figures = {"rejoin_seconds": seconds_of(lambda: launcher.start(last.name), lambda: wait_for_all_objects(last.url))}

    # Until its successor votes, the replaced member stays, and `backup add` is refused because it does not respond.
    waiter.until("the replaced member is removed", lambda: len(admin.request("GET", "/v1/cluster")["members"]) == len(launcher.nodes))
    archive.mkdir()
    admin.run("backup", "add", "main", archive.as_uri())
    admin.run("backup", "run", "main", "--wait")
    for name, node in launcher.nodes.items():
        launcher.stop(name)
        shutil.rmtree(node.data)
    options = ["--data-dir", first.data, "--name", first.name, "--peer-addr", first.peer, "--client-url", first.url]
    figures["restore_seconds"] = seconds_of(
        lambda: admin.run("restore", "--from", archive.as_uri(), "--yes", *options),
        lambda: launcher.launch(first.name),
        lambda: launcher.wait_ready(first.name),
        lambda: wait_for_all_objects(first.url),
    )
    return figures


def measure(lab: Lab) -> Samples:
    samples: Samples = {}
    report.need_disk(lab.folder, max(lab.objects) * OBJECT_BYTES, DISK_COPIES)
    for objects in lab.objects:
        for system in lab.systems:
            with lab.cluster(system) as cluster:
                generator = lab.generator(cluster, objects, OBJECT_BYTES)
                figures = speed(lab, cluster, generator)
                cluster.settle(cluster.members[0])
                figures["restart_one_seconds"] = restart_seconds(cluster, "n3")
                figures["restart_all_seconds"] = restart_seconds(cluster, *cluster.launcher.nodes)
                if system.title == QUORATE:
                    figures |= replace_and_restore(lab, cluster, generator)
                record(samples, case(objects), system.title, figures)
    return samples
