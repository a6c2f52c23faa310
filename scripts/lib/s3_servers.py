"""Starts object stores on loopback: real S3 servers, each with one bucket, and the stubs."""

import contextlib
import dataclasses
import hashlib
import hmac
import http.client
import os
import re
import secrets
import sys
import time
import uuid
from collections.abc import Callable, Sequence

from cluster import ROOT, Failure, Processes, free_ports

from lib.launcher import CONNECTION_ERRORS, require_running
from lib.processes import output_of
from lib.waiting import Waiter

HOST = "127.0.0.1"
BUCKET = "bucket"
START_SECONDS_MAX = 120
# Garage accepts only keys of this form.
ACCESS_KEY, SECRET_KEY = f"GK{secrets.token_hex(12)}", secrets.token_hex(32)
CREDENTIALS = {"AWS_ACCESS_KEY_ID": ACCESS_KEY, "AWS_SECRET_ACCESS_KEY": SECRET_KEY}


def environment(processes: Processes) -> dict[str, str]:
    """Leaves out the developer's own credentials, endpoints and proxies."""
    return {"PATH": os.environ["PATH"], "HOME": str(processes.folder), **CREDENTIALS}


def run(processes: Processes, *command: object) -> str:
    return output_of(command, START_SECONDS_MAX, environment(processes))


def wait_until(processes: Processes, event: str, probe: Callable[[], object]) -> None:
    retry_on = (*CONNECTION_ERRORS, Failure)
    Waiter(START_SECONDS_MAX, 0.2, retry_on, lambda: require_running(processes), processes.folder).until(event, probe)


def put(port: int, path: str = f"/{BUCKET}", query: str = "", body: str = "") -> bool:
    """Sends a PUT request with signature version 4. By default it creates the bucket."""
    now, digest = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime()), hashlib.sha256(body.encode()).hexdigest()
    headers = {"host": f"{HOST}:{port}", "x-amz-content-sha256": digest, "x-amz-date": now}
    signed, scope = ";".join(headers), f"{now[:8]}/us-east-1/s3/aws4_request"
    request = "\n".join(["PUT", path, query, *(f"{name}:{value}" for name, value in headers.items()), "", signed, digest])
    key = f"AWS4{SECRET_KEY}".encode()
    for text in [*scope.split("/"), f"AWS4-HMAC-SHA256\n{now}\n{scope}\n{hashlib.sha256(request.encode()).hexdigest()}"]:
        key = hmac.digest(key, text.encode(), "sha256")
    headers["authorization"] = f"AWS4-HMAC-SHA256 Credential={ACCESS_KEY}/{scope}, SignedHeaders={signed}, Signature={key.hex()}"
    with contextlib.closing(http.client.HTTPConnection(HOST, port, timeout=30)) as connection:
        connection.request("PUT", f"{path}?{query}".rstrip("?"), body, headers)
        response = connection.getresponse()
        if response.status != 200:
            raise Failure(f"PUT {path}?{query}: {response.status} {response.read().decode()}")
    return True


def enable_versioning(port: int) -> None:
    put(port, query="versioning=", body="<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>")


def start_stub(processes: Processes, file: str, *flags: str, wrapper: Sequence[str] = ()) -> int:
    """Starts a stub such as `s3_stub.py`, and returns its port. `wrapper` is a command that runs it."""
    processes.start("stub", [*wrapper, sys.executable, ROOT / "scripts" / file, *flags])
    return int(Waiter(START_SECONDS_MAX).until("the stub prints its port", (processes.folder / "stub.log").read_text))


def start_minio(processes: Processes) -> int:
    (port,) = free_ports(1)
    settings = {"MINIO_ROOT_USER": ACCESS_KEY, "MINIO_ROOT_PASSWORD": SECRET_KEY, "MINIO_BROWSER": "off", "MINIO_UPDATE": "off"}
    command = ["minio", "server", "--quiet", "--address", f"{HOST}:{port}", processes.folder / "minio"]
    processes.start("minio", command, environment(processes) | settings)
    wait_until(processes, "MinIO has a bucket", lambda: put(port))
    return port


def start_seaweedfs(processes: Processes, weed: Sequence[str] = ("weed",)) -> int:
    names = [f"{part}.port{kind}" for part in ("master", "volume", "filer", "s3") for kind in ("", ".grpc")]
    ports = dict(zip(names, free_ports(len(names)), strict=True))
    folder = processes.folder / "weed"
    folder.mkdir()
    flags = [f"-dir={folder}", f"-ip={HOST}", f"-ip.bind={HOST}", "-s3", "-s3.port.iceberg=0", "-volume.max=100", "-master.telemetry=false"]
    processes.start("weed", [*weed, "server", *flags, *(f"-{name}={port}" for name, port in ports.items())], environment(processes))
    wait_until(processes, "SeaweedFS has a bucket", lambda: put(ports["s3.port"]))
    # The first upload waits until the bucket has volumes.
    wait_until(processes, "SeaweedFS stores an object", lambda: put(ports["s3.port"], f"/{BUCKET}/ready", body="x" * 4096))
    return ports["s3.port"]


def start_garage(processes: Processes) -> int:
    port, rpc = free_ports(2)
    folder, config = processes.folder / "garage", processes.folder / "garage.toml"
    config.write_text(f"""
        metadata_dir = "{folder}/meta"
        data_dir = "{folder}/data"
        db_engine = "sqlite"
        replication_factor = 1
        rpc_bind_addr = "{HOST}:{rpc}"
        rpc_public_addr = "{HOST}:{rpc}"
        rpc_secret = "{secrets.token_hex(32)}"
        [s3_api]
        s3_region = "garage"
        api_bind_addr = "{HOST}:{port}"
    """)
    garage = ["garage", "-c", config]
    processes.start("garage", [*garage, "server"], environment(processes))
    wait_until(processes, "Garage responds", lambda: run(processes, *garage, "status"))
    node = run(processes, *garage, "node", "id", "-q").split("@")[0]
    for step in (f"layout assign -z a -c 1G {node}", "layout apply --version 1", f"bucket create {BUCKET}",
                 f"key import --yes {ACCESS_KEY} {SECRET_KEY}", f"bucket allow --read --write {BUCKET} --key {ACCESS_KEY}"):
        run(processes, *garage, *step.split())
    return port


def start_ceph(processes: Processes) -> int:
    """One monitor, one OSD in memory, and the gateway."""
    port, monitor = free_ports(2)
    folder, config, fsid = processes.folder / "ceph", processes.folder / "ceph.conf", uuid.uuid4()
    (folder / "osd.0").mkdir(parents=True)
    settings = {
        "fsid": fsid, "mon host": f"v2:{HOST}:{monitor}", "public addr": HOST, "cluster addr": HOST, "ms bind msgr1": "false",
        "auth cluster required": "none", "auth service required": "none", "auth client required": "none",
        # The gateway's default mode needs authentication.
        "ms mon client mode": "crc",
        "run dir": folder, "admin socket": '""', "log file": f"{folder}/$name.log", "mon cluster log file": f"{folder}/cluster.log",
        "crash dir": folder, "mon data": f"{folder}/$name", "osd data": f"{folder}/$name", "rgw data": folder,
        "osd objectstore": "memstore", "osd crush chooseleaf type": 0, "osd pool default size": 1, "mon data avail crit": 0,
        "osd pool default pg num": 1, "osd pool default pgp num": 1, "osd pool default pg autoscale mode": "off",
        "rgw frontends": f"beast endpoint={HOST}:{port}", "rgw thread pool size": 32,
    }
    config.write_text("[global]\n" + "".join(f"{name} = {value}\n" for name, value in settings.items()))
    common, env = ["-c", config], environment(processes)
    run(processes, "monmaptool", "--create", "--fsid", fsid, "--addv", "a", f"[v2:{HOST}:{monitor}]", folder / "monmap")
    run(processes, "ceph-mon", *common, "-i", "a", "--mkfs", "--monmap", folder / "monmap")
    processes.start("ceph-mon", ["ceph-mon", *common, "-i", "a", "-f", "--public-addr", f"v2:{HOST}:{monitor}"], env)
    osd = uuid.uuid4()
    run(processes, "ceph", *common, "osd", "new", osd)
    run(processes, "ceph-osd", *common, "-i", 0, "--mkfs", "--osd-uuid", osd)
    processes.start("ceph-osd", ["ceph-osd", *common, "-i", 0, "-f"], env)
    run(processes, "radosgw-admin", *common, "user", "create", "--uid=test", "--display-name=test", f"--access-key={ACCESS_KEY}", f"--secret={SECRET_KEY}")
    processes.start("radosgw", ["radosgw", *common, "-f"], env)
    wait_until(processes, "Ceph has a bucket", lambda: put(port))
    return port


@dataclasses.dataclass(frozen=True)
class Server:
    # Prints the version. Its first word is the program that must be in PATH.
    version_command: tuple[str, ...]
    package: str
    # Returns the S3 port.
    start: Callable[[Processes], int]

    def version(self, processes: Processes) -> str:
        found = re.search(r"git:\S+|\d+[.-]\d+\S*", run(processes, *self.version_command))
        return found[0] if found else "unknown"


SERVERS = {
    "minio": Server(("minio", "--version"), "conda-forge's minio-server", start_minio),
    "seaweedfs": Server(("weed", "version"), "conda-forge's seaweedfs", start_seaweedfs),
    "garage": Server(("garage", "--version"), "conda-forge's garage", start_garage),
    "ceph": Server(("radosgw", "--version"), "Debian's radosgw, ceph-mon and ceph-osd", start_ceph),
}
