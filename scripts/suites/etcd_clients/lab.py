"""One run of one scenario: its store, its processes, and the fault that it may inject."""

import contextlib
import ctypes
import fcntl
import os
import shutil
import socket
import struct
import subprocess
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Self

from cluster import Failure, Processes, say
from lib.checks import WAIT_SECONDS, expect
from lib.install import Cache

from .deployment import DeployedStore, Deployment
from .store import QuorateStore, Store, etcd_store

CLONE_NEWUSER, CLONE_NEWNET = 0x1000_0000, 0x4000_0000
SIOCSIFFLAGS, IFF_UP = 0x8914, 1
NOBODY = 65534
COMMAND_SECONDS_MAX = 2 * WAIT_SECONDS


def isolate_network() -> None:
    """Moves this process into a network namespace with only loopback. Root becomes `nobody` there, as PostgreSQL demands."""
    user, group = os.getuid(), os.getgid()
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWUSER | CLONE_NEWNET) != 0:
        raise Failure(
            f"cannot create a user and network namespace: {os.strerror(ctypes.get_errno())}; allow user namespaces on this machine"
        )
    Path("/proc/self/setgroups").write_text("deny")
    Path("/proc/self/uid_map").write_text(f"{user or NOBODY} {user} 1")
    Path("/proc/self/gid_map").write_text(f"{group or NOBODY} {group} 1")
    with socket.socket() as handle:
        fcntl.ioctl(handle, SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", IFF_UP))
    for name in [name for name in os.environ if name.lower().endswith("_proxy") or name.startswith(("QUORATE_", "ETCD"))]:
        del os.environ[name]


class Lab:
    """`quorate` is the binary under test, or None to run against etcd. Everything is stopped on exit, the clients first."""

    seed: int = 1
    # Whether a cluster in two sites gets a witness.
    has_witness: bool = True
    # False for a scenario that sets up its own cluster.
    has_store: bool = True

    def __init__(self, folder: Path, cache: Cache, quorate: Path | None, kills_leader: bool, deployment: Deployment | None = None) -> None:
        self.folder, self.cache, self.quorate, self.kills_leader = folder, cache, quorate, kills_leader
        self.deployment = deployment
        self.cleanup = contextlib.ExitStack()
        self.files = folder / "files"
        # The programs inherit nothing: no credentials, proxies or configuration of the user.
        self.environment = {"PATH": os.defpath, "HOME": str(self.files), "LC_ALL": "C"}

    def __enter__(self) -> Self:
        shutil.rmtree(self.folder, ignore_errors=True)
        self.files.mkdir(parents=True)
        with self.cleanup:
            self.cleanup.callback(shutil.rmtree, self.files, ignore_errors=True)
            self.store_processes = self.cleanup.enter_context(Processes(self.folder / "store"))
            if self.has_store:
                self.store = self.start_store()
            self.processes = self.cleanup.enter_context(Processes(self.folder / "clients"))
            self.cleanup = self.cleanup.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self.cleanup.close()

    def start_store(self) -> Store:
        if self.deployment:
            binary, subcommand = (self.quorate, ["etcd"]) if self.quorate else (self.cache.program("etcd", "etcd"), [])
            return DeployedStore(binary, subcommand, self.store_processes, self.deployment)
        if self.quorate:
            return QuorateStore(self.quorate, self.store_processes)
        return etcd_store(self.cache.program("etcd", "etcd"), self.store_processes)

    def deployed_store(self) -> DeployedStore:
        if not isinstance(self.store, DeployedStore):
            raise Failure("this scenario needs a store with etcd's flags; give it a deployment")
        return self.store

    def start_etcd(self) -> Store:
        """A second cluster, of real etcd."""
        return etcd_store(self.cache.program("etcd", "etcd"), self.cleanup.enter_context(Processes(self.folder / "etcd")))

    def start(self, name: str, command: Sequence[object], **environment: str) -> "subprocess.Popen[bytes]":
        child: subprocess.Popen[bytes] = self.processes.start(name, command, self.environment | environment)
        return child

    def log(self, name: str) -> str:
        """The output so far of a process that `start` started."""
        return (self.folder / "clients" / f"{name}.log").read_text(errors="replace")

    def attempt(self, command: Sequence[object], stdin: str = "", seconds: float = COMMAND_SECONDS_MAX) -> tuple[int, str, str]:
        """Runs a command to its end: exit code, standard output and standard error."""
        words = [str(word) for word in command]
        done = subprocess.run(
            words, input=stdin, env=self.environment, cwd=self.files, capture_output=True, text=True, timeout=seconds, check=False
        )
        with open(self.folder / "commands.log", "a") as log:
            log.write(f"$ {' '.join(words)}\n{done.stdout[-4000:]}{done.stderr[-4000:]}")
        return done.returncode, done.stdout, done.stderr

    def output(self, command: Sequence[object], stdin: str = "", seconds: float = COMMAND_SECONDS_MAX) -> str:
        """The standard output of a command that must succeed."""
        code, output, errors = self.attempt(command, stdin, seconds)
        expect(code == 0, f"{' '.join(map(str, command))} exited with {code}: {(output + errors)[-1500:]}")
        return output

    def step(self, text: str) -> None:
        say(f"    {text}")

    @contextlib.contextmanager
    def leader_down(self) -> Iterator[None]:
        """In the second run, the leader is killed before the block, and restarted after it. The block starts during the election."""
        if not self.kills_leader:
            yield
            return
        leader = self.store.leader()
        self.step(f"killing the leader, {leader}")
        self.store.launcher.stop(leader)
        yield
        self.store.leader()
        self.store.launcher.start(leader)
