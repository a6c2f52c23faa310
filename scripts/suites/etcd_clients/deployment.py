"""A cluster that is configured as a deployment of etcd is: with etcd's flags, certificates from openssl, and etcd's users."""

import dataclasses
import http.client
import secrets
import ssl
from pathlib import Path

from cluster import NODES, Processes
from lib.checks import WAIT_SECONDS, request
from lib.launcher import EtcdLauncher, Node, etcd_flags
from lib.processes import output_of

from .store import Store, prefix_range

# Longer timers than the default, so that a busy machine causes no elections.
TIMERS = ("--heartbeat-interval=200", "--election-timeout=2000")
SITES = {"east": ("east1", "east2"), "west": ("west1", "west2")}


@dataclasses.dataclass(frozen=True)
class Deployment:
    mtls: bool = False
    authentication: bool = False
    flags: tuple[str, ...] = ()
    # The members of SITES instead of three. They have etcd's default timers, so that clients see the usual outages.
    two_sites: bool = False


class CertificateAuthority:
    def __init__(self, folder: Path) -> None:
        folder.mkdir()
        self.folder = folder
        self.certificate, self.key = self.create("ca", f"/CN={folder.name}")

    def create(self, name: str, subject: str, *options: object) -> tuple[Path, Path]:
        certificate, key = self.folder / f"{name}.crt", self.folder / f"{name}.key"
        command = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", subject, "-keyout", key, "-out", certificate]
        output_of([*command, *options], WAIT_SECONDS)
        return certificate, key

    def issue(self, name: str, subject: str, *extensions: str) -> tuple[Path, Path]:
        options = [word for extension in ("basicConstraints=CA:FALSE", *extensions) for word in ("-addext", extension)]
        return self.create(name, subject, "-CA", self.certificate, "-CAkey", self.key, *options)

    def issue_client(self, name: str, subject: str) -> tuple[Path, Path]:
        return self.issue(name, subject, "extendedKeyUsage=clientAuth")

    def member_flags(self, name: str, prefix: str) -> list[str]:
        certificate, key = self.issue(name, f"/CN={name}", "extendedKeyUsage=serverAuth,clientAuth", "subjectAltName=IP:127.0.0.1")
        flags = {"cert-file": certificate, "key-file": key, "trusted-ca-file": self.certificate, "client-cert-auth": "true"}
        return [f"--{prefix}{flag}={value}" for flag, value in flags.items()]


class DeploymentLauncher(EtcdLauncher):
    """Gives etcd and `quorate etcd` the same command line."""

    def __init__(self, binary: Path, subcommand: list[str], processes: Processes, deployment: Deployment) -> None:
        timers = () if deployment.two_sites else TIMERS
        super().__init__(binary, processes, [*timers, *deployment.flags], start_seconds_max=WAIT_SECONDS)
        self.subcommand, self.scheme = subcommand, "https" if deployment.mtls else "http"
        self.tls: ssl.SSLContext | None = None
        self.member_flags: dict[str, list[str]] = {}

    def add(self, name: str, client: str | None = None, peer: str | None = None) -> Node:
        node = super().add(name, client, peer)
        node.scheme = self.scheme
        node.flags += self.member_flags.get(name, [])
        return node

    def command(self, node: Node) -> list[object]:
        return [self.binary, *self.subcommand, *etcd_flags(node, self.scheme)]

    def initial_cluster(self) -> str:
        return super().initial_cluster().replace("http://", f"{self.scheme}://")

    def connect(self, name: str, timeout: float) -> http.client.HTTPConnection:
        if self.tls:
            return http.client.HTTPSConnection(self.nodes[name].client, timeout=timeout, context=self.tls)
        return super().connect(name, timeout)


class DeployedStore(Store):
    def __init__(self, binary: Path, subcommand: list[str], processes: Processes, deployment: Deployment) -> None:
        launcher = DeploymentLauncher(binary, subcommand, processes, deployment)
        self.root_password: str | None = None
        if deployment.two_sites:
            launcher.member_flags = {name: [f"--quorate-set=zone={site}"] for site, names in SITES.items() for name in names}
        else:
            launcher.member_flags = {name: [] for name in NODES}
        if deployment.mtls:
            self.ca, peer_ca = (CertificateAuthority(processes.folder / name) for name in ("client-ca", "peer-ca"))
            for name, flags in launcher.member_flags.items():
                flags += self.ca.member_flags(name, "") + peer_ca.member_flags(name, "peer-")
            # etcd's JSON gateway refuses a certificate with a Common Name while authentication is enabled.
            self.certificate, self.key = self.ca.issue_client("nameless", "/O=clients")
            self.tls = launcher.tls = ssl.create_default_context(cafile=self.ca.certificate)
            self.tls.load_cert_chain(self.certificate, self.key)
        super().__init__(launcher, "etcd_server_is_leader", launcher.member_flags)
        if deployment.authentication:
            password = self.add_user("root")
            self.gateway("auth/enable", {})
            self.root_password = password

    def headers(self, url: str) -> dict[str, str]:
        if not self.root_password:
            return {}
        credentials = {"name": "root", "password": self.root_password}
        return {"Authorization": request(f"{url}/v3/auth/authenticate", "POST", credentials, tls=self.tls)["token"]}

    def add_user(self, name: str, prefix: str | None = None) -> str:
        """Adds a user with a role of the same name. Returns the password, which is shorter than `quorate serve` allows."""
        password = secrets.token_hex(3)
        self.gateway("auth/user/add", {"name": name, "password": password})
        self.gateway("auth/role/add", {"name": name})
        if prefix:
            self.gateway("auth/role/grant", {"name": name, "perm": {"permType": "READWRITE", **prefix_range(prefix)}})
        self.gateway("auth/user/grant", {"user": name, "role": name})
        return password

    def add_certificate_user(self, name: str, role: str) -> tuple[Path, Path]:
        """Adds a user without a password. Returns a certificate with that Common Name, and its key."""
        self.gateway("auth/user/add", {"name": name, "options": {"no_password": True}})
        self.gateway("auth/user/grant", {"user": name, "role": role})
        return self.ca.issue_client(name, f"/CN={name}")
