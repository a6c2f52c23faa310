"""The measurements. Each runs one system on a fresh cluster, and records rows with titles like "subject: figure"."""

import base64
import concurrent.futures
import os
import shutil
import signal
import time

from lib.client_load import Generator
from lib.launcher import clean_environment
from lib.processes import output_of

from suites.bench_scale.cgroup import memory_limit
from suites.bench_scale.cycles import measure_updates
from suites.bench_scale.lab import CLIENTS, MIB, OBJECT_BYTES, Cluster, Trial

SMALL_KEYS, SMALL_BYTES = 20_000, 256
LEASE = 7
# The writes whose latency is measured during a revocation.
PROBE_CLIENTS, PROBE_RATE = 8, 500
COUNT_POLL_SECONDS = 2
# A compaction has ended when no member has removed a version for this long.
COMPACTION_POLL_SECONDS = 3


def load(trial: Trial, cluster: Cluster, objects: Generator, subject: str) -> None:
    figures = cluster.fill(objects)
    trial.record(f"{subject}: load, s", figures["seconds"])
    trial.record(f"{subject}: longest transaction of the load, ms", figures["max_ms"])
    trial.record(f"{subject}: load retries", figures["retries"])


def updates(trial: Trial, cluster: Cluster, objects: Generator, subject: str) -> None:
    with trial.profiled(f"{subject}: updates"):
        figures = measure_updates(trial, cluster, objects)
    trial.record(f"{subject}: updates/s", figures["rate"])
    trial.record(f"{subject}: CPU per update, µs", figures["cpu"])
    trial.record(f"{subject}: bytes written per byte updated", figures["written"])
    trial.record(f"{subject}: longest write among the updates, ms", figures["max_ms"])
    trial.record(f"{subject}: update retries", figures["retries"])
    trial.record(f"{subject}: updates per object", figures["turnover"])
    trial.record(f"{subject}: compactions", figures["compactions"])
    if not trial.system.is_etcd:
        trial.record(f"{subject}: whole snapshot cycles", figures["cycles"])


def reads(trial: Trial, cluster: Cluster, objects: Generator, subject: str) -> None:
    cluster.settle()
    objects.run_for(trial.options.seconds / 3, "get", CLIENTS)
    with trial.profiled(f"{subject}: reads"):
        figures = objects.run_for(trial.options.seconds, "get", CLIENTS)
    trial.record(f"{subject}: reads/s", figures["rate"])
    trial.record(f"{subject}: CPU per read, µs", figures["cpu"])


def paged_list(trial: Trial, cluster: Cluster, objects: Generator, subject: str) -> None:
    cluster.settle()
    with trial.profiled(f"{subject}: list"):
        figures = objects.run_for(trial.options.list_seconds, "list", 1, "--once")
    if figures["items"] == objects.keys:
        trial.record(f"{subject}: paged list, s", figures["seconds"])
    else:
        trial.record(f"{subject}: unfinished list, % in {trial.options.list_seconds:g} s", 100 * figures["items"] / objects.keys)


def snapshot(trial: Trial, cluster: Cluster, objects: Generator, subject: str) -> None:
    # 0.2.0 gives up after 60 s. Under these writes, each retry would start another snapshot until the disk is full.
    if trial.system.name != "quorate":
        return
    with objects.start("cas", CLIENTS) as writes, concurrent.futures.ThreadPoolExecutor() as pool:
        # Without new writes, a member would return its last snapshot.
        cluster.wait_until("an update succeeds", lambda: writes.lap()["items"])
        list(pool.map(cluster.build_snapshot, cluster.members))
        figures = writes.stop()
    trial.record(f"{subject}: snapshot on all members, s", figures["seconds"])
    trial.record(f"{subject}: longest write during that snapshot, ms", figures["max_ms"])


# The sections that share a loaded cluster, in their order.
STEPS = {"list": paged_list, "updates": updates, "reads": reads, "snapshot": snapshot}


def sized(trial: Trial, keys: int) -> None:
    subject = f"{keys:,} objects"
    with trial.cluster(3, keys * OBJECT_BYTES) as cluster, cluster.peaks() as peaks:
        objects = cluster.objects(keys)
        load(trial, cluster, objects, subject)
        for name, step in STEPS.items():
            if name in trial.options.only:
                step(trial, cluster, objects, subject)
        trial.record(f"{subject}: heap at the end, MiB", cluster.heap_mib())
    trial.record(f"{subject}: peak heap, MiB", peaks["heap"])
    trial.record(f"{subject}: peak disk, times the data", peaks["disk"] / (keys * OBJECT_BYTES))


def cached(trial: Trial) -> None:
    if trial.system.is_etcd:
        return
    for keys in trial.options.objects:
        with trial.cluster(3, keys * OBJECT_BYTES) as cluster:
            objects = cluster.objects(keys)
            cluster.fill(objects)
            cluster.settle()
            with cluster.cached():
                for step in (paged_list, reads):
                    step(trial, cluster, objects, f"{keys:,} cached objects")


def mixed(trial: Trial) -> None:
    if trial.system.name != "quorate":
        return
    for keys in trial.options.objects:
        subject = f"{keys:,} objects under mixed load"
        with trial.cluster(3, keys * OBJECT_BYTES) as cluster:
            objects = cluster.objects(keys)
            cluster.fill(objects)
            with trial.profiled(subject):
                figures = measure_updates(trial, cluster, objects, "mixed")
        trial.record(f"{subject}: requests/s", figures["rate"])
        trial.record(f"{subject}: CPU per request, µs", figures["cpu"])
        trial.record(f"{subject}: whole snapshot cycles", figures["cycles"])


def small(trial: Trial) -> None:
    with trial.cluster(3, SMALL_KEYS * SMALL_BYTES) as cluster:
        objects = cluster.objects(SMALL_KEYS, SMALL_BYTES)
        cluster.fill(objects)
        for kind, noun in (("get", "read"), ("put", "put")):
            for clients in (64, 256):
                with trial.profiled(f"{SMALL_BYTES} bytes, {clients} clients: {noun}s"):
                    figures = objects.run_for(trial.options.seconds, kind, clients)
                trial.record(f"{SMALL_BYTES} bytes, {clients} clients: {noun}s/s", figures["rate"])
                trial.record(f"{SMALL_BYTES} bytes, {clients} clients: CPU per {noun}, µs", figures["cpu"])


def count(cluster: Cluster, objects: Generator) -> int:
    key, end = (base64.b64encode(objects.prefix.encode() + tail).decode() for tail in (b"", b"\xff"))
    return int(cluster.call("kv/range", key=key, range_end=end, count_only=True).get("count", 0))


def revoke(trial: Trial) -> None:
    keys = trial.options.revoke_keys
    subject = f"{keys:,} leased keys"
    with trial.cluster(3, keys * SMALL_BYTES) as cluster:
        leased, others = cluster.objects(keys, SMALL_BYTES, "events"), cluster.objects(SMALL_KEYS, SMALL_BYTES)
        cluster.call("lease/grant", ID=LEASE, TTL=86_400)
        cluster.fill(leased, "--lease", LEASE)
        cluster.settle()
        with trial.profiled(f"{subject}: revocation"), others.start("put", PROBE_CLIENTS, "--rate", PROBE_RATE) as writes:
            # After a timeout, the revocation continues.
            cluster.try_call("lease/revoke", ID=LEASE)
            cluster.wait_until("the keys are deleted", lambda: count(cluster, leased) == 0, COUNT_POLL_SECONDS)
            figures = writes.stop()
        trial.record(f"{subject}: revocation, s", figures["seconds"])
        trial.record(f"{subject}: longest write during the revocation, ms", figures["max_ms"])
        series = "etcd_debugging_mvcc_db_compaction_keys_total" if trial.system.is_etcd else "quorate_compacted_versions_total"
        removed: list[list[float]] = [[]]

        def is_compacted() -> bool:
            removed.append([cluster.metric(name, series) for name in cluster.members])
            return removed[-1] == removed[-2] and min(removed[-1]) > 0

        with trial.profiled(f"{subject}: compaction"), others.start("put", PROBE_CLIENTS, "--rate", PROBE_RATE) as writes:
            cluster.try_call("kv/compaction", revision=cluster.call("maintenance/status")["header"]["revision"])
            cluster.wait_until("the deleted keys are compacted", is_compacted, COMPACTION_POLL_SECONDS)
            figures = writes.stop()
        trial.record(f"{subject}: their compaction, s", figures["seconds"])
        trial.record(f"{subject}: longest write during their compaction, ms", figures["max_ms"])


def quorate(trial: Trial, *arguments: object) -> str:
    return output_of([trial.system.binary, *arguments], trial.options.timeout, clean_environment())


def limited(trial: Trial) -> None:
    options = trial.options
    keys, subject = round(options.limited_gb * 1e9 / OBJECT_BYTES), f"{options.limited_gb:g} GB in {options.limit_mib:,} MiB"
    has_setting = not trial.system.is_etcd and "--memory " in quorate(trial, "serve", "--help")
    flags = ["--memory", f"{options.limit_mib}MiB"] if has_setting else []
    with memory_limit(options.limit_mib * MIB, options.cgroup) as wrapper, trial.cluster(1, keys * OBJECT_BYTES, flags, wrapper) as cluster:
        objects = cluster.objects(keys)
        with cluster.peaks() as peaks:
            for step in (load, reads, updates):
                step(trial, cluster, objects, subject)
        trial.record(f"{subject}: peak heap, MiB", peaks["heap"])
        trial.record(f"{subject}: peak disk, times the data", peaks["disk"] / (keys * OBJECT_BYTES))
        # SIGKILL comes first, while the updates are not yet in a checkpoint.
        for how in (signal.SIGKILL, signal.SIGTERM):
            cluster.launcher.process("n1").send_signal(how)
            cluster.launcher.process("n1").wait(options.timeout)
            started = time.monotonic()
            cluster.launcher.start("n1")
            cluster.call("kv/range", key=base64.b64encode(b"/").decode())
            trial.record(f"{subject}: restart after {how.name}, s", time.monotonic() - started)
            objects.run_for(1, "get", CLIENTS)


def restore(trial: Trial) -> None:
    if trial.system.is_etcd:
        return
    keys = trial.options.restore_objects
    subject, megabytes = f"snapshot of {keys:,} objects", keys * OBJECT_BYTES / 1e6
    with trial.cluster(1, 2 * keys * OBJECT_BYTES, ["--catchup-limit", "64GiB"]) as cluster:
        launcher, leader = cluster.launcher, cluster.launcher.nodes["n1"]
        cluster.fill(cluster.objects(keys))
        file = cluster.processes.folder / "saved" / "backup.snapshot"
        file.parent.mkdir()
        cluster.build_snapshot("n1")
        quorate(trial, "snapshot", "save", file, "--endpoint", leader.url, "--timeout", "60s")
        launcher.stop("n1")
        shutil.rmtree(leader.data)
        os.sync()
        with trial.profiled(f"{subject}: restore"):
            started = time.monotonic()
            # With a bump, the leader would compact its history during the catch-up.
            quorate(trial, "restore", "--from", file, "--data-dir", leader.data, "--name", "n1", "--peer-addr", leader.peer, "--bump-revision", 0, "--yes")
            trial.record(f"{subject}: restore, MB/s", megabytes / (time.monotonic() - started))
        file.unlink()
        launcher.launch("n1")
        launcher.wait_ready("n1")
        cluster.settle()
        os.sync()
        launcher.add("n2")
        with trial.profiled(f"{subject}: catch-up"):
            launcher.launch("n2", "--join", leader.peer, "--learner")
            # The leader may first have to build a snapshot, or compute its hash.
            delay = cluster.wait_until("the transfer starts", lambda: cluster.metric("n1", "quorate_catchup_begun_total"))
            seconds = cluster.wait_until("the transfer ends", lambda: cluster.metric("n1", "quorate_catchup_finished_total"))
        launcher.wait_ready("n2")
        # Fails unless both members have the objects.
        cluster.objects(keys).run_for(1, "get", CLIENTS)
        trial.record(f"{subject}: catch-up, MB/s", megabytes / (delay + seconds))
        trial.record(f"{subject}: part of that before the transfer, s", delay)
