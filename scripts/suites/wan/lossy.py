"""A network of namespaces that really loses packets, so that TCP retransmits and slows down.

nftables drops the packets. Many kernels lack netem, so the delay comes from a thread that holds back IP packets between TUN
devices. Clients reach the members without loss or delay.
"""

import collections
import contextlib
import fcntl
import os
import re
import select
import shutil
import socket
import struct
import subprocess
import threading
import time
from collections.abc import Iterator

import spaces
from cluster import Failure
from lib.stores import Member, in_namespaces

PREFIX = "qe"
# linux/if_tun.h
TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x0001, 0x1000
PACKET_BYTES_MAX = 2048
# Packets that wait for the thread; the kernel drops further ones.
QUEUE_PACKETS = 10_000
IDLE_SECONDS = 0.1


class Unavailable(Exception):
    """This machine cannot make the network; the text says why."""


class DelayLine:
    """Moves each IPv4 packet to the TUN device of its destination, a fixed time later. Drops those from and to `isolated` addresses."""

    def __init__(self, devices: dict[bytes, int], seconds: float) -> None:
        self.devices, self.seconds = devices, seconds
        self.isolated: frozenset[bytes] = frozenset()
        self.closed = threading.Event()
        self.thread = threading.Thread(target=self.run, daemon=True)
        self.thread.start()

    def run(self) -> None:
        in_flight: collections.deque[tuple[float, int, bytes]] = collections.deque()
        while not self.closed.is_set():
            wait = max(0, in_flight[0][0] - time.monotonic()) if in_flight else IDLE_SECONDS
            for device in select.select(list(self.devices.values()), [], [], wait)[0]:
                packet = os.read(device, PACKET_BYTES_MAX)
                if packet[0] >> 4 == 4 and (target := self.devices.get(packet[16:20])) is not None:
                    in_flight.append((time.monotonic() + self.seconds, target, packet))
            while in_flight and in_flight[0][0] <= time.monotonic():
                _, target, packet = in_flight.popleft()
                if self.isolated.isdisjoint((packet[12:16], packet[16:20])):
                    os.write(target, packet)

    def close(self) -> None:
        self.closed.set()
        self.thread.join()


class LossyNetwork:
    """The links between members of different zones."""

    def __init__(self, namespaces: spaces.Spaces, members: list[Member]) -> None:
        self.namespaces, self.members = namespaces, members

    def distant(self, member: Member) -> list[str]:
        return [other.host for other in self.members if other.zone != member.zone]

    def delay(self, seconds: float, stack: contextlib.ExitStack) -> None:
        devices = {}
        for member in self.members:
            device, name = os.open("/dev/net/tun", os.O_RDWR), f"{self.namespaces.prefix}{member.name}"
            stack.callback(os.close, device)
            fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TUN | IFF_NO_PI))
            spaces.run("ip", "link", "set", name, "netns", self.namespaces.spaces[member.name])
            self.namespaces.ip(member.name, "link", "set", name, "txqueuelen", str(QUEUE_PACKETS), "up")
            for host in self.distant(member):
                self.namespaces.ip(member.name, "route", "add", host, "dev", name, "src", member.host)
            devices[socket.inet_aton(member.host)] = device
        self.line = DelayLine(devices, seconds)
        stack.callback(self.line.close)

    def isolate(self, members: list[Member]) -> None:
        """From now on drops all packets between these members and other zones. Needs a delay."""
        self.line.isolated = frozenset(socket.inet_aton(member.host) for member in members)

    def lose(self, percent: float) -> None:
        """Drops this share of the packets in each direction, and starts counting anew."""
        for member in self.members:
            source = f"ip saddr {{ {', '.join(self.distant(member))} }}"
            drop = f"{source} numgen random mod 100000 < {round(percent * 1000)} counter drop"
            self.namespaces.filter(member.name, [f"{source} counter", drop])

    def counts(self) -> tuple[int, int]:
        """The packets that were sent between zones, and those of them that were dropped."""
        rulesets = [spaces.run(*member.prefix, "nft", "list", "ruleset").stdout for member in self.members]
        counters = [int(count) for ruleset in rulesets for count in re.findall(r"counter packets (\d+)", ruleset)]
        return sum(counters[::2]), sum(counters[1::2])


@contextlib.contextmanager
def lossy_network(members: list[Member], rtt_ms: float) -> Iterator[LossyNetwork]:
    """Moves the members into namespaces of their own. No packet is lost until `lose` is called."""
    if os.geteuid() != 0:
        raise Unavailable("network namespaces need root")
    if missing := [tool for tool in ("ip", "nft", "nsenter") if not shutil.which(tool)]:
        raise Unavailable(f"{', '.join(missing)} not installed (Debian: iproute2, nftables, util-linux)")
    with contextlib.ExitStack() as stack:
        try:
            network = LossyNetwork(stack.enter_context(in_namespaces(members, PREFIX)), members)
            # Shows now whether the kernel has these rules.
            network.lose(0)
            if rtt_ms:
                network.delay(rtt_ms / 2000, stack)
        except (Failure, OSError, subprocess.CalledProcessError) as error:
            raise Unavailable(str(getattr(error, "stderr", None) or error).strip()) from error
        yield network
