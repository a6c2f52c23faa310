"""Two PostgreSQL nodes under Patroni, which uses the JSON gateway."""

import contextlib
import json
import os
import signal
from collections.abc import Mapping

from cluster import free_ports
from lib.checks import expect, expect_equal, request, wait_until

from .lab import Lab

# Patroni's minimum for the leader key's TTL is 20 s, and loop_wait + 2 * retry_timeout must fit into it.
TIMERS = {"ttl": 22, "loop_wait": 2, "retry_timeout": 10}


class Node:
    def __init__(self, lab: Lab, name: str, settings: Mapping[str, object], etcd_options: dict[str, str]) -> None:
        self.lab, self.name, self.data = lab, name, lab.files / name
        api_port, self.port = free_ports(2)
        api, address = f"127.0.0.1:{api_port}", f"127.0.0.1:{self.port}"
        self.url = f"http://{api}"
        configuration = {
            "scope": "demo",
            "name": name,
            "restapi": {"listen": api, "connect_address": api},
            "etcd3": {"hosts": [url.partition("://")[2] for url in lab.store.urls_leader_first()], **etcd_options},
            "bootstrap": {"dcs": settings, "initdb": ["no-sync"]},
            "watchdog": {"mode": "off"},
            "postgresql": {
                "listen": address,
                "connect_address": address,
                "data_dir": str(self.data),
                "bin_dir": str(lab.cache.program("postgresql", "postgres").parent),
                "pgpass": str(lab.files / f"{name}.pgpass"),
                "authentication": {"superuser": {"username": "postgres"}, "replication": {"username": "replicator"}},
                "pg_hba": ["host all all 127.0.0.1/32 trust", "host replication all 127.0.0.1/32 trust"],
                "parameters": {"unix_socket_directories": "", "fsync": "off", "shared_buffers": "16MB"},
                "basebackup": [{"checkpoint": "fast"}, "no-sync"],
            },
        }
        # JSON is YAML.
        self.file = lab.files / f"{name}.yml"
        self.file.write_text(json.dumps(configuration))
        lab.cleanup.callback(self.crash)
        self.start()

    def start(self) -> None:
        self.lab.start(self.name, [self.lab.cache.program("python", "patroni"), self.file])

    def crash(self) -> None:
        """Kills Patroni, and then PostgreSQL, which would outlive it."""
        if self.name in dict(self.lab.processes.children):
            self.lab.processes.stop(self.name, signal.SIGKILL)
            with contextlib.suppress(OSError):
                os.kill(int((self.data / "postmaster.pid").read_text().split()[0]), signal.SIGQUIT)

    def is_primary(self) -> bool:
        return bool(request(f"{self.url}/primary")["role"] == "primary")

    def is_streaming(self) -> bool:
        return bool(request(f"{self.url}/patroni").get("replication_state") == "streaming")

    def sql(self, statement: str) -> str | None:
        """The output, or None if the statement failed."""
        psql = [self.lab.cache.program("postgresql", "psql"), "-h", "127.0.0.1", "-p", self.port, "-U", "postgres", "-At"]
        code, output, _ = self.lab.attempt([*psql, "-c", statement])
        return output.strip() if code == 0 else None

    def wait_for_rows(self, count: int) -> None:
        wait_until(f"{self.name} has {count} rows", lambda: self.sql("select count(*) from t") == str(count))


def patronictl(lab: Lab, node: Node, *arguments: str) -> str:
    return lab.output([lab.cache.program("python", "patronictl"), "-c", node.file, *arguments])


def start_pair(lab: Lab, settings: Mapping[str, object], etcd_options: dict[str, str]) -> tuple[Node, Node]:
    """A primary and its replica, with one row in the table `t`."""
    lab.step("bootstrapping a primary and a replica")
    first = Node(lab, "pg1", settings, etcd_options)
    wait_until("pg1 is the primary", first.is_primary)
    second = Node(lab, "pg2", settings, etcd_options)
    wait_until("pg2 streams from pg1", second.is_streaming)
    expect(first.sql("create table t as select 1 as n"), "pg1 rejected a write")
    second.wait_for_rows(1)
    return first, second


def run(lab: Lab, **etcd_options: str) -> None:
    first, second = start_pair(lab, TIMERS, etcd_options)
    lab.step("changing the configuration, which the replica learns from its watch")
    with lab.leader_down():
        change = {"postgresql": {"parameters": {"work_mem": "7MB"}}}
        wait_until("the configuration is changed", lambda: request(f"{first.url}/config", "PATCH", change))
        wait_until("pg2 has the new configuration", lambda: second.sql("show work_mem") == "7MB")
    expect(first.is_primary() and "demot" not in lab.log("pg1").lower(), "pg1 was demoted")

    lab.step("switchover")
    wait_until("pg2 is listed as streaming", lambda: "streaming" in patronictl(lab, first, "list"))
    patronictl(lab, first, "switchover", "--leader", "pg1", "--candidate", "pg2", "--force")
    wait_until("pg2 is the primary", second.is_primary)
    wait_until("pg1 streams from pg2", first.is_streaming)
    expect(second.sql("insert into t values (2)"), "pg2 rejected a write")
    first.wait_for_rows(2)

    lab.step("failover: the leader key's lease expires")
    second.crash()
    with lab.leader_down():
        wait_until("pg1 is the primary again", first.is_primary)
    wait_until("pg1 accepts a write", lambda: first.sql("insert into t values (3)"))
    first.wait_for_rows(3)
    expect_equal(request(f"{first.url}/patroni")["timeline"], 3, "the timeline after two promotions")
