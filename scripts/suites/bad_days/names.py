"""Cases with silent name servers, stale records, and names with several addresses."""

import functools
import ipaddress
import signal
import time
from collections.abc import Callable, Sequence

from suites.bad_days.case import Case, Violation
from suites.bad_days.lab import Lab
from suites.bad_days.load import Writers
from suites.bad_days.network import (
    BUCKET_URL,
    CLIENT_PORT,
    PEER_PORT,
    SUBNET,
    host_name,
)

# Longer than the 60 s for which a member reuses an idle connection.
QUIET_SECONDS = 65
STALE_SECONDS = 10
# A member that tries addresses in turn takes longer, because its calls time out and its first leader steps down.
BOOTSTRAP_SECONDS_MAX = 10
# A lookup waits 5 s for the silent name server, and a new process needs several lookups.
SLOW_LOOKUPS_SECONDS_MAX = 45


def quiet_cluster(lab: Lab) -> None:
    lab.bootstrap()
    lab.network.name_servers[0].is_silent = True
    time.sleep(QUIET_SECONDS)
    lab.expect_writes("after the quiet time", seconds=10)


def restart(lab: Lab) -> None:
    lab.bootstrap()
    lab.network.name_servers[0].is_silent = True
    name = lab.others(lab.leader())[0]
    lab.stop(name, signal.SIGTERM)
    lab.relaunch(name)
    lab.expect_writes("after the restart", seconds=SLOW_LOOKUPS_SECONDS_MAX)


def witness(lab: Lab) -> None:
    del lab.nodes["n3"]
    for node, zone in zip(lab.nodes.values(), ("east", "west"), strict=True):
        node.flags += ["--zone", zone]
    lab.network.start_bucket()
    lab.bootstrap()
    lab.expect("the witness is added", lambda: lab.cli("member", "add", "--witness", f"{BUCKET_URL}/witness").returncode == 0)
    for name in lab.nodes:
        lab.expect("either site can fail", functools.partial(can_lose_either_site, lab, name))
    lost = lab.leader()
    lab.network.name_servers[0].is_silent = True
    # A lost site resets no connection.
    lab.network.spaces.ip(lost, "link", "set", lab.network.spaces.devices[lost], "down")
    lab.stop(lost)
    lab.expect_writes("after the loss of the site", seconds=30)


def can_lose_either_site(lab: Lab, name: str) -> bool:
    cluster = lab.client(name).get("/v1/cluster")
    return bool(cluster.get("witness")) and all(zone["may_fail_now"] for zone in cluster["zones"] if zone["reachable_voters"])


def restore(lab: Lab) -> None:
    url, node = f"{BUCKET_URL}/archive", lab.nodes["n1"]
    lab.network.start_bucket()
    lab.archive_to(url)
    lab.bootstrap()
    lab.expect("a write is archived", lambda: lab.client("n1").request("PUT", "/v1/kv/archived?durability=offsite", b"1"))
    for name in lab.nodes:
        lab.stop(name)
    lab.network.name_servers[0].is_silent = True
    node.data, started = lab.disk("n1") / "restored", time.monotonic()
    addresses = ("--peer-addr", node.advertised_peer, "--client-url", node.url)
    lab.require_cli("restore", "--from", url, "--data-dir", node.data, "--name", "n1", *addresses, "--yes", endpoint=node.url)
    lab.notes.append(f"restored in {time.monotonic() - started:.1f} s")
    lab.flags = []
    lab.launch("n1")
    lab.expect("the restored member has the key", lambda: lab.client("n1").read("archived") == b"1", SLOW_LOOKUPS_SECONDS_MAX)


def command_line(lab: Lab) -> None:
    lab.bootstrap()
    lab.network.name_servers[0].is_silent = True
    endpoint, started = f"http://{host_name('n1')}:{CLIENT_PORT}", time.monotonic()
    lab.require_cli("put", "greeting", "hello", endpoint=endpoint)
    if "hello" not in (output := lab.require_cli("get", "greeting", endpoint=endpoint)):
        raise Violation(f"`quorate get` printed {output!r}")
    lab.notes.append(f"put and get in {time.monotonic() - started:.1f} s")


def paused_followers(lab: Lab) -> None:
    lab.bootstrap()
    leader = lab.leader()
    for name in lab.nodes:
        lab.client(name).read("ready")
    for server in lab.network.name_servers:
        server.is_silent = True
    # A call that times out during a pause loses its connection, so the leader must make calls meanwhile.
    readers = Writers([lab.client(leader)], lambda client: client.read("ready"), 0.02)
    for name in lab.others(leader):
        lab.process(name).send_signal(signal.SIGSTOP)
        time.sleep(1)
        lab.process(name).send_signal(signal.SIGCONT)
        time.sleep(2)
    readers.stop()
    for name in lab.nodes:
        lab.expect(f"{name} serves a linearizable read", functools.partial(lab.client(name, 3).read, "ready"), 10)
    lab.expect_writes("after the reads")


def swapped_addresses(lab: Lab, count: int) -> None:
    lab.bootstrap()
    leader = lab.leader()
    moved = [*lab.others(leader), leader][:count]
    spaces = dict(zip(moved, moved[1:] + moved[:1], strict=True))
    for name in moved:
        lab.stop(name)
    for name, space in spaces.items():
        lab.move(name, space)
        lab.relaunch(name)
    time.sleep(STALE_SECONDS)
    for name, space in spaces.items():
        lab.network.records[host_name(name)] = [lab.network.spaces.addresses[space]]
    lab.expect_writes("after DNS is correct")


def bootstrap_behind_firewall(lab: Lab, dropped: str, more_addresses: Sequence[str]) -> None:
    """In the arguments, {0} is the member's number."""
    spaces = lab.network.spaces
    for number, name in enumerate(lab.nodes, 1):
        for address in more_addresses:
            interface = ipaddress.ip_interface(address.format(number))
            spaces.ip(name, "address", "add", str(interface), "dev", spaces.devices[name], *(["nodad"] if interface.version == 6 else []))
            lab.network.records[host_name(name)].append(str(interface.ip))
        spaces.filter(name, [f"{dropped.format(number)} tcp dport {PEER_PORT} drop"])
    lab.launch_all()
    lab.expect_writes("after the start", seconds=BOOTSTRAP_SECONDS_MAX)


def dropped_first_addresses(lab: Lab) -> None:
    # A resolver sorts by the prefix in common with the caller's address, which keeps the working address last.
    bootstrap_behind_firewall(lab, f"ip daddr != {SUBNET}.10{{0}}", [f"{SUBNET}.{tens}{{0}}/24" for tens in (1, 2, 10)])


def dropped_family(lab: Lab) -> None:
    # A resolver sorts these before the IPv4 address.
    bootstrap_behind_firewall(lab, "meta nfproto ipv6", [f"2001:db8::{high}:{{0}}/64" for high in (1, 2, 3)])


def case(name: str, summary: str, body: Callable[[Lab], None], has_control: bool = True) -> Case:
    return Case(name, "names", summary, body, has_control)


CASES = [
    case("dns-quiet", "The first name server is silent, and nobody writes for 65 s. Each member then accepts a write.", quiet_cluster),
    case("dns-restart", "The first name server is silent, and a follower restarts. It accepts writes again.", restart),
    case("dns-witness", "The leader's site is lost with the first name server. The witness lets the other site serve.", witness, False),
    case("dns-restore", "The first name server is silent. `quorate restore` reads a bucket by its name.", restore, False),
    case("dns-cli", "The first name server is silent. The command line reaches a member by its name.", command_line, False),
    case("dns-down", "DNS is down, and each follower pauses for 1 s. Linearizable reads go on.", paused_followers),
    case("dns-down-serve", "The same with the shorter timers of `quorate serve`.", paused_followers, False),
    case("dns-stale-two", "The followers restart with each other's addresses, and DNS is stale for 10 s. All members serve again.",
         functools.partial(swapped_addresses, count=2)),
    case("dns-stale-all", "The same with all three members.", functools.partial(swapped_addresses, count=3)),
    case("drop-first", "Each name has four addresses, and a firewall drops the first three. The cluster bootstraps within 10 s.",
         dropped_first_addresses),
    case("drop-ipv6", "Each name has addresses of both families, and a firewall drops IPv6. The cluster bootstraps within 10 s.",
         dropped_family),
    case("drop-ipv6-serve", "The same with the shorter timers of `quorate serve`.", dropped_family, False),
]
