"""The kinds of cluster that are upgraded. Except on loopback, each node has a network namespace, and the clients are outside."""

import contextlib
import os
import shutil
import ssl
from collections.abc import Iterator
from pathlib import Path

from cluster import NODES, Failure
from faultlib.lab import CLIENT_PORT, PEER_PORT, SMALL_FILES, Lab, Node
from lib.launcher import clean_environment
from lib.processes import output_of
from lib.stores import in_namespaces, members_of

NAMESPACE_PREFIX = "qu"
COMMAND_SECONDS_MAX = 120


class PlainLab(Lab):
    """`quorate serve` without TLS and authentication."""

    def bootstrap(self) -> None:
        self.start()
        self.ready()


class EtcdModeLab(PlainLab):
    """`quorate etcd` without TLS and authentication."""

    def command(self, node: Node) -> list[str]:
        peer_urls = {name: f"http://{one.address}:{PEER_PORT}" for name, one in self.nodes.items()}
        flags = {
            "name": node.name,
            "data-dir": node.data,
            "listen-client-urls": f"http://0.0.0.0:{CLIENT_PORT}",
            "advertise-client-urls": node.url,
            "listen-peer-urls": f"http://0.0.0.0:{PEER_PORT}",
            "initial-advertise-peer-urls": peer_urls[node.name],
            "initial-cluster": ",".join(f"{name}={url}" for name, url in peer_urls.items()),
            "quorate-set": f"rejoin={str(node.rejoins).lower()}",
        }
        return [*node.prefix, str(node.binary or self.binary), "etcd", *(f"--{flag}={value}" for flag, value in flags.items()), *self.flags]


class InitLab(PlainLab):
    """The files of `quorate init`: TLS, authentication, encryption and a backup. Only their paths are changed."""

    def node_files(self, node: Node) -> Path:
        return Path(self.folder, "prod", node.name)

    def command(self, node: Node) -> list[str]:
        words = [node.binary or self.binary, "serve", "--config", self.node_files(node) / "quorate.toml", "--data-dir", node.data]
        return [str(word) for word in (*node.prefix, *words, f"--rejoin={str(node.rejoins).lower()}", *self.flags)]

    def operate(self, *words: object) -> None:
        """Runs a command on the operator's machine, whose contexts are in the lab's folder."""
        home = {"HOME": str(self.folder), "XDG_CONFIG_HOME": str(self.folder / "config")}
        output_of(["env", "--chdir", self.folder, self.binary, *words], COMMAND_SECONDS_MAX, clean_environment() | home)

    def bootstrap(self) -> None:
        archive, operator = self.folder / "archive", self.folder / "prod" / "operator"
        archive.mkdir()
        self.operate("init", "prod", "--backup", archive.as_uri(), *(f"--node={name}={node.address}" for name, node in self.nodes.items()))
        for node in self.nodes.values():
            config = self.node_files(node) / "quorate.toml"
            config.write_text(config.read_text().replace("/etc/quorate/", f"{config.parent}/"))
            node.url = node.url.replace("http:", "https:")
        self.start()
        self.operate("context", "use", "prod")
        self.operate("auth", "enable", "--setup-secret-file", operator / "setup.secret", "--timeout", "90s")
        self.tls, self.token = ssl.create_default_context(cafile=operator / "ca.crt"), (operator / "root.token").read_text().strip()
        self.client_flags = ["--cacert", operator / "ca.crt", "--token-file", operator / "root.token"]
        self.ready()


KINDS = {"loopback": PlainLab, "open": PlainLab, "init": InitLab, "etcd": EtcdModeLab}


@contextlib.contextmanager
def serving(kind: str, binary: Path, folder: Path, variables: dict[str, str]) -> Iterator[Lab]:
    """Three nodes that serve, with these variables in their environment."""
    members = members_of([len(NODES)])
    with contextlib.ExitStack() as stack:
        if kind != "loopback":
            if os.geteuid() != 0 or not (shutil.which("ip") and shutil.which("nsenter")):
                raise Failure(f"--cluster {kind} uses network namespaces; run it as root, with iproute2 and util-linux installed")
            stack.enter_context(in_namespaces(members, NAMESPACE_PREFIX))
        addresses = None if kind == "loopback" else [member.host for member in members]
        flags = [f"--quorate-set=snapshot_log_bytes={SMALL_FILES[1]}"] if kind == "etcd" else SMALL_FILES
        lab = stack.enter_context(KINDS[kind](binary, folder, flags=flags, addresses=addresses))
        for member in members:
            lab.nodes[member.name].prefix = list(member.prefix)
            lab.nodes[member.name].env |= variables
        lab.bootstrap()
        yield lab
