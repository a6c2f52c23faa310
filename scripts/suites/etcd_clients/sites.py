"""Patroni and kube-apiserver lose each of two sites in turn: first the site with the leader, then the one without it.

A lost site is silent. Its members are frozen, so no reset connection warns a client or a peer. They are killed and
restarted when the site returns.
"""

import contextlib
import itertools
import signal
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple

from lib.checks import (
    REQUEST_ERRORS,
    HttpError,
    expect,
    expect_equal,
    request,
    wait_until,
)

from . import patroni
from .deployment import SITES
from .kubernetes import CONFIGMAPS, ControlPlane, version
from .lab import Lab
from .store import decoded, encoded

# The failover takes 6 s. The rest is for the client's timeouts, and for a busy machine.
OUTAGE_SECONDS_MAX = 25
# kube-apiserver keeps calling a silent member until a keepalive fails, which takes 40 s.
KEEPALIVE_SECONDS_MAX = 70
WRITE_PAUSE_SECONDS = 0.25
# A client has recovered after this many successful writes in a row.
STEADY_WRITES = 12
# The retry_timeout of docs/start/etcd-mode.md. With a short loop_wait, Patroni always calls during the failover.
PATRONI_TIMERS = {"ttl": 42, "loop_wait": 2, "retry_timeout": 20}
PATRONI_LOCK = "/service/demo/leader"


class Sites:
    """Adds the witness, as docs/start/etcd-mode.md says."""

    def __init__(self, lab: Lab) -> None:
        self.lab, self.store = lab, lab.deployed_store()
        if lab.has_witness:
            witness = lab.files / "witness"
            witness.mkdir()
            # A new cluster is ready a moment before it has raised its format level, which a witness needs.
            wait_until("the witness is added", lambda: self.quorate("member", "add", "--witness", witness)[0])
        self.wait_until_redundant()

    def quorate(self, *arguments: object) -> tuple[bool, str]:
        """Whether the command succeeded, and its standard error, which has the witness's status."""
        store = self.store
        tls = ["--cacert", store.ca.certificate, "--cert", store.certificate, "--cert-key", store.key] if store.tls else []
        code, _, notes = self.lab.attempt([self.lab.quorate, "--endpoint", store.endpoints(), *tls, *arguments])
        return code == 0, notes

    def wait_until_redundant(self) -> None:
        if self.lab.has_witness:
            wait_until("either site can fail", lambda: "on standby; east or west can fail" in self.quorate("member", "list")[1])

    def lead_from(self, site: str) -> None:
        if self.store.leader() not in SITES[site]:
            wait_until(f"{site} has the leader", lambda: self.quorate("leader", "transfer", SITES[site][0])[0])
        self.wait_until_redundant()

    @contextlib.contextmanager
    def lost(self, site: str) -> Iterator[float]:
        """The site is lost during the block, which gets the time of the loss."""
        launcher = self.store.launcher
        self.lab.step(f"losing {site}; the leader is {self.store.leader()}")
        try:
            for name in SITES[site]:
                launcher.process(name).send_signal(signal.SIGSTOP)
                launcher.running.remove(name)
            yield time.monotonic()
        finally:
            for name in SITES[site]:
                launcher.processes.stop(name, signal.SIGKILL)
        self.lab.step(f"{site} returns")
        launcher.start(*SITES[site])
        self.wait_until_redundant()


class Write(NamedTuple):
    number: int
    started: float
    ended: float
    is_acknowledged: bool


class Writer:
    """Writes the numbers from `first` on, in a thread, and tries each once. `write` returns whether it was acknowledged."""

    def __init__(self, write: Callable[[int], bool], first: int = 0) -> None:
        self.write, self.first = write, first
        self.writes: list[Write] = []
        self.stopped = threading.Event()

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        with ThreadPoolExecutor(1) as pool:
            thread = pool.submit(self.run)
            try:
                yield
            finally:
                self.stopped.set()
                thread.result()

    def run(self) -> None:
        for number in itertools.count(self.first):
            started = time.monotonic()
            is_acknowledged = self.write(number)
            self.writes.append(Write(number, started, time.monotonic(), is_acknowledged))
            if self.stopped.wait(WRITE_PAUSE_SECONDS):
                return

    def since(self, moment: float) -> list[Write]:
        return [write for write in self.writes if write.started >= moment]

    def acknowledged(self, since: float = 0) -> list[Write]:
        return [write for write in self.since(since) if write.is_acknowledged]

    def failed(self, since: float = 0) -> list[Write]:
        return [write for write in self.since(since) if not write.is_acknowledged]

    def wait_until_steady(self, seconds: float | None = None) -> None:
        now = time.monotonic()

        def is_steady() -> bool:
            return sum(write.is_acknowledged for write in self.since(now)[-STEADY_WRITES:]) == STEADY_WRITES

        wait_until(f"{STEADY_WRITES} writes in a row succeed", is_steady, seconds)


def patroni_lock(lab: Lab) -> dict[str, str]:
    """The holder, the lease and the revisions. They change if Patroni has to acquire the lock again."""
    [record] = lab.store.prefix(PATRONI_LOCK)["kvs"]
    return dict(record, value=decoded(record["value"]))


def primary_survives(lab: Lab, sites: Sites, primary: patroni.Node, replica: patroni.Node) -> None:
    """The primary is in the west. The replica and the store's leader are in the east."""

    def expect_undisturbed() -> None:
        expect("demot" not in lab.log(primary.name).lower(), f"{primary.name} was demoted")
        expect(not writer.failed(), f"{primary.name} rejected {len(writer.failed())} writes")

    def has_outlived_ttl() -> bool:
        expect_undisturbed()
        # A new leader restarts the TTL of every lease.
        return time.monotonic() > lost_at + outage + PATRONI_TIMERS["ttl"]

    def store_accepts_writes() -> Any:
        expect_undisturbed()
        return lab.store.leader_now() and lab.store.gateway("kv/put", {"key": encoded("probe")})

    sites.lead_from("east")
    lock = patroni_lock(lab)
    writer = Writer(lambda number: primary.sql(f"insert into t values ({number})") is not None, first=2)
    with writer.running():
        with sites.lost("east") as lost_at:
            replica.crash()
            wait_until("the store accepts a write", store_accepts_writes, OUTAGE_SECONDS_MAX)
            outage = time.monotonic() - lost_at
            wait_until("the lock's TTL has passed", has_outlived_ttl)
            expect_equal(patroni_lock(lab), lock, "the lock after the loss")
        replica.start()
        wait_until(f"{replica.name} streams again", replica.is_streaming)
    expect_undisturbed()
    expect_equal(patroni_lock(lab), lock, "the lock after the return")
    lab.step(f"the store was out for {outage:.1f} s; {primary.name} kept its lock, and accepted all {len(writer.writes)} writes")
    replica.wait_for_rows(1 + len(writer.writes))


def primary_is_lost(lab: Lab, sites: Sites, primary: patroni.Node, replica: patroni.Node) -> None:
    """The primary is in the west. The replica, which has all its rows, and the store's leader are in the east."""
    sites.lead_from("east")
    rows = int(primary.sql("select count(*) from t") or 0)
    with sites.lost("west") as lost_at:
        primary.crash()
        seconds_max = OUTAGE_SECONDS_MAX + PATRONI_TIMERS["ttl"] + PATRONI_TIMERS["retry_timeout"]
        wait_until(f"{replica.name} accepts a write", lambda: replica.sql("insert into t values (0)"), seconds_max)
        lab.step(f"{replica.name} accepted a write after {time.monotonic() - lost_at:.1f} s; the lock's TTL is {PATRONI_TIMERS['ttl']} s")
        lock = patroni_lock(lab)
        expect_equal(lock["value"], replica.name, "the holder of the lock")
        replica.wait_for_rows(rows + 1)
    primary.start()
    wait_until(f"{primary.name} returns as a replica", primary.is_streaming)
    primary.wait_for_rows(rows + 1)
    expect_equal(patroni_lock(lab), lock, "the lock after the return")
    expect_equal(request(f"{replica.url}/patroni")["timeline"], 2, "the timeline after one promotion")


def run_patroni(lab: Lab) -> None:
    sites = Sites(lab)
    # The lost primary may have written WAL that its replica lacks.
    primary, replica = patroni.start_pair(lab, {**PATRONI_TIMERS, "postgresql": {"use_pg_rewind": True}}, {})
    primary_survives(lab, sites, primary, replica)
    primary_is_lost(lab, sites, primary, replica)


class Watcher:
    """Reads one watch in a thread, and never opens another."""

    def __init__(self, plane: ControlPlane) -> None:
        # The type, name and resource version of each event.
        self.events: list[tuple[str, str, str]] = []
        self.delivered_at: dict[str, float] = {}
        self.end: str | None = None
        # The thread ends with kube-apiserver.
        threading.Thread(target=self.read, args=(plane, version(plane.call(CONFIGMAPS))), daemon=True).start()

    def read(self, plane: ControlPlane, start: str) -> None:
        try:
            with plane.watch(CONFIGMAPS, start) as events:
                for event in events:
                    if event["type"] == "ERROR":
                        self.end = str(event["object"])
                        return
                    name = event["object"]["metadata"]["name"]
                    self.events.append((event["type"], name, version(event["object"])))
                    self.delivered_at[name] = time.monotonic()
            self.end = "kube-apiserver closed it"
        except REQUEST_ERRORS as error:
            self.end = str(error)

    def has_delivered(self, name: str) -> bool:
        expect(not self.end, f"the watch has ended: {self.end}")
        return name in self.delivered_at


def check_objects(lab: Lab, writer: Writer, watcher: Watcher) -> None:
    """Reads the store itself, because kube-apiserver's cache could hide a loss."""
    acknowledged = {f"c{write.number}" for write in writer.acknowledged()}
    records = lab.store.prefix("/registry/configmaps/shop/", keys_only=True, sort_target="MOD", sort_order="ASCEND")["kvs"]
    stored = [("ADDED", decoded(record["key"]).rpartition("/")[2], record["mod_revision"]) for record in records]
    lost = acknowledged - {name for _, name, _ in stored}
    expect(not lost, f"acknowledged objects are lost: {sorted(lost)}")
    wait_until("the watch has caught up", lambda: watcher.has_delivered(stored[-1][1]), KEEPALIVE_SECONDS_MAX)
    expect_equal(watcher.events[: len(stored)], stored, "the events of the watch")


def apiserver_survives(lab: Lab, sites: Sites, site: str, writer: Writer, watcher: Watcher) -> None:
    sites.lead_from("east")
    writer.wait_until_steady()
    with sites.lost(site) as lost_at:
        first = wait_until("kube-apiserver accepts a write", lambda: writer.acknowledged(lost_at), OUTAGE_SECONDS_MAX)[0]
        writer.wait_until_steady(KEEPALIVE_SECONDS_MAX)
        writes, failed = writer.acknowledged(lost_at), writer.failed(lost_at)
        check_objects(lab, writer, watcher)
        last_failure = max((write.ended for write in failed), default=lost_at) - lost_at
        lag = max(0, *(watcher.delivered_at[f"c{write.number}"] - write.ended for write in writes))
        lab.step(
            f"the first write succeeded after {first.ended - lost_at:.1f} s; {len(failed)} failed, the last after {last_failure:.1f} s; "
            f"the watch lagged by up to {lag:.1f} s"
        )


def run_kubernetes(lab: Lab) -> None:
    def create(number: int) -> bool:
        try:
            plane.call(f"{CONFIGMAPS}?timeout=2s", "POST", {"metadata": {"name": f"c{number}"}})
        except HttpError as error:
            if error.status < 500:
                raise
            return False
        except ConnectionError:
            # kube-apiserver can end a request that times out by closing its connection.
            return False
        return True

    sites = Sites(lab)
    store = sites.store
    lab.step("starting the control plane")
    tls = [f"--etcd-cafile={store.ca.certificate}", f"--etcd-certfile={store.certificate}", f"--etcd-keyfile={store.key}"]
    plane = ControlPlane(lab, store.endpoints(), *tls)
    plane.create("/api/v1/namespaces", "shop")
    writer, watcher = Writer(create), Watcher(plane)
    with writer.running():
        for site in SITES:
            apiserver_survives(lab, sites, site, writer, watcher)
        writer.wait_until_steady()
    check_objects(lab, writer, watcher)
    lab.step(f"all {len(writer.acknowledged())} acknowledged objects are stored, and one watch delivered each of them once")
