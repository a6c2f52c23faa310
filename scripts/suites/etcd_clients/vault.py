"""Two Vault servers that keep their secrets and their HA lock in the store."""

import json
import signal
from typing import Any

from cluster import free_ports
from lib.checks import expect, expect_equal, request, wait_until

from .lab import Lab

# Vault's plugins would otherwise probe for a cloud provider and a desktop session when the program loads.
ENVIRONMENT = {
    "CHECKPOINT_DISABLE": "1",
    "SNOWFLAKE_DISABLE_PLATFORM_DETECTION": "true",
    "AWS_EC2_METADATA_DISABLED": "true",
    "DBUS_SESSION_BUS_ADDRESS": "disabled:",
}


class Server:
    def __init__(self, lab: Lab, name: str, etcd_options: dict[str, str]) -> None:
        self.lab, self.name, self.token = lab, name, ""
        api, cluster = (f"127.0.0.1:{port}" for port in free_ports(2))
        self.url = f"http://{api}"
        storage = {"address": lab.store.endpoints(), "etcd_api": "v3", "ha_enabled": "true", "request_timeout": "20s"}
        configuration = {
            "storage": {"etcd": storage | etcd_options},
            "listener": {"tcp": {"address": api, "cluster_address": cluster, "tls_disable": True}},
            "api_addr": self.url,
            "cluster_addr": f"https://{cluster}",
            "disable_mlock": True,
            # Every read must reach the store.
            "disable_cache": True,
        }
        (lab.files / f"{name}.json").write_text(json.dumps(configuration))
        lab.start(name, [lab.cache.program("vault", "vault"), "server", "-config", lab.files / f"{name}.json"], **ENVIRONMENT)
        wait_until(f"{name} listens", lambda: self.call("sys/seal-status"))

    def call(self, path: str, body: object = None) -> Any:
        return request(f"{self.url}/v1/{path}", "GET" if body is None else "POST", body, {"X-Vault-Token": self.token})

    def is_active(self) -> bool:
        return bool(self.call("sys/leader")["is_self"])

    def write(self, name: str) -> None:
        wait_until(f"the secret {name} is written", lambda: self.call(f"secret/{name}", {"value": name}) is not None)

    def expect_secrets(self, names: list[str]) -> None:
        expect_equal(wait_until("secrets are listed", lambda: self.call("secret?list=true"))["data"]["keys"], sorted(names), "the secrets")
        for name in names:
            expect_equal(self.call(f"secret/{name}")["data"], {"value": name}, f"the secret {name}")


def run(lab: Lab, **etcd_options: str) -> None:
    first, second = Server(lab, "vault1", etcd_options), Server(lab, "vault2", etcd_options)
    lab.step("initializing and unsealing")
    keys = first.call("sys/init", {"secret_shares": 1, "secret_threshold": 1})
    for server in (first, second):
        server.token = keys["root_token"]
        server.call("sys/unseal", {"key": keys["keys"][0]})
        wait_until("vault1 is active", first.is_active)
    wait_until("vault2 is a standby of vault1", lambda: second.call("sys/leader")["leader_address"] == first.url)

    lab.step("writing secrets")
    first.call("sys/mounts/secret", {"type": "kv"})
    names = [f"s{number}" for number in range(20)]
    for name in names[:10]:
        first.write(name)
    with lab.leader_down():
        for name in names[10:]:
            first.write(name)
    expect(first.is_active() and "leadership lost" not in lab.log("vault1"), "vault1 has lost its lock")
    second.expect_secrets(names)

    lab.step("step-down: the lock is released")
    first.call("sys/step-down", {})
    wait_until("vault2 is active", second.is_active)
    expect(not first.is_active(), "both servers are active")
    second.write("after-step-down")

    lab.step("failover: the lock's lease expires")
    lab.processes.stop("vault2", signal.SIGKILL)
    with lab.leader_down():
        wait_until("vault1 is active again", first.is_active)
    first.expect_secrets([*names, "after-step-down"])
