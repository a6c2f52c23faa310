"""One cluster of Quorate or etcd with its network and disks, and the checks that all cases share."""

import contextlib
import functools
import os
import subprocess
import time
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import TypeVar

from cluster import NODES, Failure, Processes
from lib.launcher import ALLOW_ANONYMOUS, Launcher, Node, etcd_flags, quorate_command
from lib.waiting import Waiter
from spaces import run

from suites.bad_days.case import Settings, System, Violation
from suites.bad_days.client import Client, RequestError
from suites.bad_days.network import (
    BUCKET_ENVIRONMENT,
    CLIENT_PORT,
    PEER_PORT,
    Network,
    host_name,
)

T = TypeVar("T")
MIB = 1 << 20
START_SECONDS_MAX = 60
# Several elections, on a machine that runs other clusters too.
RECOVERY_SECONDS_MAX = 20
CATCH_UP_SECONDS_MAX = 90
# etcd purges its log only after a snapshot, which by default needs 100,000 entries. Quorate ignores the last two flags.
ETCD_FLAGS = ("--max-txn-ops", 1024, "--snapshot-count", 100, "--max-wals", 1)


class Lab(Launcher):
    """Declares three members. A case changes their settings, and then calls `bootstrap`."""

    def __init__(self, system: System, settings: Settings, folder: Path) -> None:
        binary = settings.etcd if system is System.ETCD else settings.quorate
        assert binary
        flags = ("--txn-ops-max", 1024) if system is System.SERVE else ETCD_FLAGS
        super().__init__(binary, Processes(folder), flags, dict(os.environ) | BUCKET_ENVIRONMENT, START_SECONDS_MAX)
        self.system, self.settings, self.folder = system, settings, folder
        self.is_quorate = system is not System.ETCD
        self.network = Network()
        # Measurements for the result table.
        self.notes: list[str] = []
        # Another program takes the last byte of these members' disks. That fails a write in progress, in etcd too.
        self.may_exit_once: set[str] = set()
        for name in NODES:
            node = self.add(name, peer=f"0.0.0.0:{PEER_PORT}")
            node.advertised_peer = f"{host_name(name)}:{PEER_PORT}"
            node.listen_client = f"0.0.0.0:{CLIENT_PORT}"
            node.advertised_client = f"{host_name(name)}:{CLIENT_PORT}"
            node.data = self.mount(name, 8192) / "data"
            # etcd mode must serve these clients without the setting, as etcd does.
            if system is System.SERVE:
                node.environment |= ALLOW_ANONYMOUS
            self.move(name, name)

    def command(self, node: Node) -> list[object]:
        if self.system is System.SERVE:
            return quorate_command(self.binary, node)
        return [self.binary, *(["etcd"] if self.is_quorate else []), *etcd_flags(node)]

    def initial_cluster(self) -> str:
        scheme = "" if self.system is System.SERVE else "http://"
        return ",".join(f"{name}={scheme}{node.advertised_peer}" for name, node in self.nodes.items())

    def is_ready(self, name: str) -> bool:
        with contextlib.suppress(RequestError):
            return self.client(name, 3).put("ready", b"1") is not None
        return False

    def mount(self, name: str, size_mib: int) -> Path:
        path = self.folder / name
        path.mkdir()
        run("mount", "-t", "tmpfs", "-o", f"size={size_mib}m,mode=700,nr_inodes=4096", name, path)
        return path

    def disk(self, name: str) -> Path:
        return self.folder / name

    def resize_disks(self, size_mib: int) -> None:
        for name in self.nodes:
            run("mount", "-o", f"remount,size={size_mib}m", self.disk(name))

    def move(self, name: str, space: str) -> None:
        """From its next launch on, the member has the IP address that the member `space` had at first."""
        self.nodes[name].wrapper = self.network.spaces.inside(space)
        self.nodes[name].client = f"{self.network.spaces.addresses[space]}:{CLIENT_PORT}"

    def archive_to(self, url: str, *lines: str) -> None:
        config = self.folder / "quorate.toml"
        config.write_text("\n".join(["[[backup]]", 'name = "main"', f'url = "{url}"', *lines, ""]))
        self.flags += ["--config", config]

    def client(self, name: str, timeout: float = 10) -> Client:
        return Client(self.nodes[name].client, timeout)

    def cli(self, *words: object, endpoint: str | None = None, seconds: float = 60) -> "subprocess.CompletedProcess[str]":
        """Runs Quorate's command line, by default with all running members as its endpoints."""
        endpoints = endpoint or ",".join(self.urls[name] for name in self.running)
        command = [str(word) for word in (self.binary, *words)]
        environment = self.environment | {"QUORATE_ENDPOINT": endpoints}
        try:
            done = subprocess.run(command, env=environment, check=False, capture_output=True, text=True, timeout=seconds)
        except subprocess.TimeoutExpired as error:
            raise Violation(f"`quorate {words[0]}` did not end within {seconds:g} s") from error
        print(*command, f"exited with {done.returncode}\n{done.stdout}{done.stderr}", flush=True)
        return done

    def require_cli(self, *words: object, endpoint: str | None = None, seconds: float = 60) -> str:
        done = self.cli(*words, endpoint=endpoint, seconds=seconds)
        if done.returncode:
            raise Violation(f"`quorate {words[0]}` exited with {done.returncode}: {(done.stderr or done.stdout)[-300:]}")
        return done.stdout

    def log(self, name: str) -> str:
        return (self.folder / f"{name}.log").read_text(errors="replace")

    def others(self, name: str) -> list[str]:
        return [other for other in self.nodes if other != name]

    def leader(self, among: Iterable[str] | None = None) -> str:
        names = list(among or self.running)
        return self.expect("a member leads", lambda: next(filter(self.is_leader, names), None))

    def is_leader(self, name: str) -> bool:
        with contextlib.suppress(RequestError):
            status = self.client(name, 3).status()
            return bool(status.get("leader") == status["header"]["member_id"])
        return False

    def term(self, name: str) -> int:
        return int(self.expect(f"{name} reports its term", self.client(name).status)["raftTerm"])

    def require_no_exit(self) -> None:
        """No member of Quorate may exit, except as `may_exit_once` allows. A member of etcd may, because the control only asks whether the cluster serves."""
        for name in list(self.running):
            if (code := self.process(name).poll()) is not None:
                if self.is_quorate and name in self.may_exit_once and "No space left on device" in self.log(name):
                    self.may_exit_once.remove(name)
                    self.notes.append(f"{name} exited once, and was restarted")
                    self.running.remove(name)
                    self.relaunch(name)
                    continue
                if self.is_quorate:
                    raise Violation(f"{name} exited with {code}: {self.log(name).strip().splitlines()[-1][-300:]}")
                self.notes.append(f"{name} exited with {code}")
                self.running.remove(name)

    def expect(self, event: str, probe: Callable[[], T | None], seconds: float = RECOVERY_SECONDS_MAX) -> T:
        """Like `Waiter.until`, but a timeout fails the case."""
        try:
            return Waiter(seconds, 0.2, (RequestError,), self.require_no_exit).until(event, probe)
        except Failure as error:
            raise Violation(str(error)) from error

    def expect_writes(self, event: str, names: Sequence[str] = (), seconds: float = RECOVERY_SECONDS_MAX) -> None:
        """Each of the members, by default each running one, must acknowledge a write in time. Notes how long that took."""
        started = time.monotonic()
        for name in names or list(self.running):
            put = functools.partial(self.client(name, 6).put, "probe", b"1")
            self.expect(f"{name} accepts a write {event}", put, round(max(0, started + seconds - time.monotonic())))
        if (taken := time.monotonic() - started) > seconds:
            raise Violation(f"the members accepted writes only {taken:.1f} s {event}; the limit is {seconds:g} s")
        self.notes.append(f"writes {taken:.1f} s {event}")

    def expect_caught_up(self, name: str) -> None:
        started, value = time.monotonic(), os.urandom(8)
        self.expect("a write is accepted", lambda: self.client(self.others(name)[0]).put("latest", value))
        self.expect(f"{name} has caught up", lambda: self.client(name).read("latest", serializable=True) == value, CATCH_UP_SECONDS_MAX)
        self.notes.append(f"caught up in {time.monotonic() - started:.1f} s")

    def alarms(self, name: str) -> str:
        """The alarms of all members, as the JSON text that this member returns."""
        return self.client(name).request("GET", "/v1/alarms").decode()

    def save_status(self) -> None:
        """Writes each member's status to the case's log, to explain a failure."""
        for name in self.running if self.is_quorate else ():
            with contextlib.suppress(RequestError):
                print(name, self.client(name, 2).request("GET", "/v1/status").decode(), flush=True)
