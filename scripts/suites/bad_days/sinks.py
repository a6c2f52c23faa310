"""Cases in which a feed reaches its broker by a name."""

import functools
import time

from spaces import run

from suites.bad_days.brokers import Broker, Kafka, Nats
from suites.bad_days.case import Case
from suites.bad_days.lab import Lab
from suites.bad_days.network import SUBNET, host_name

# A client that tries addresses in turn waits at least 5 s for each one that drops packets.
DELIVERY_SECONDS_MAX = 10
# A feed learns of a closed connection when a delivery fails, and then backs off.
RECONNECT_SECONDS_MAX = 30


def expect_delivery(lab: Lab, broker: Broker, key: str, seconds: float) -> None:
    started = time.monotonic()
    lab.expect("a write is accepted", lambda: lab.client("n1").put(f"feed/{key}", b"1"))
    lab.expect(f"the event feed/{key} arrives", lambda: f"feed/{key}".encode() in broker.published, seconds)
    lab.notes.append(f"event {key} in {time.monotonic() - started:.1f} s")


def start_feed(lab: Lab, kind: type[Broker], addresses: list[str]) -> Broker:
    broker = kind(host_name("broker"))
    lab.network.records[broker.name] = addresses
    lab.bootstrap()
    lab.require_cli("sync", "add", "feed", "--to", broker.url, "--data", "feed/")
    return broker


def dropped_first_addresses(lab: Lab, kind: type[Broker]) -> None:
    # A resolver sorts by the prefix in common with the caller's address, which keeps the working address last.
    dropped = [f"{SUBNET}.{number}" for number in (11, 12, 13)]
    for address in dropped:
        run("ip", "address", "add", f"{address}/32", "dev", "lo")
    rule = f"ip daddr {{ {', '.join(dropped)} }} drop"
    run("nft", "-f", "-", input=f"table inet faults {{\nchain input {{\ntype filter hook input priority 0;\n{rule}\n}}\n}}\n")
    broker = start_feed(lab, kind, [*dropped, lab.network.spaces.host])
    expect_delivery(lab, broker, "first", DELIVERY_SECONDS_MAX)


def reconnect_without_dns(lab: Lab, kind: type[Broker]) -> None:
    broker = start_feed(lab, kind, [lab.network.spaces.host])
    expect_delivery(lab, broker, "first", DELIVERY_SECONDS_MAX)
    for server in lab.network.name_servers:
        server.is_silent = True
    broker.close_connections()
    expect_delivery(lab, broker, "second", RECONNECT_SECONDS_MAX)


CASES = [
    Case(f"{prefix}-{kind.scheme}", "names", summary.format(kind.scheme), functools.partial(body, kind=kind), has_control=False)
    for kind in (Nats, Kafka)
    for prefix, summary, body in (
        ("drop-first", "The name in a feed's {}:// URL has four addresses, and a firewall drops the first three. Events arrive.", dropped_first_addresses),
        ("dns-down", "DNS is down, and the broker of a {}:// feed closes its connections. Events arrive again.", reconnect_without_dns),
    )
]
