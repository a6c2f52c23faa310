"""Finds the process that owns a loopback connection, for the proxies of links.py.

The kernel is asked for the one socket (sock_diag). Reading /proc/net/tcp takes longer with every connection of the machine:
members then time out and reconnect, which makes it slower still.
"""

import contextlib
import errno
import os
import socket
import struct
from collections.abc import Iterable
from pathlib import Path

Address = tuple[str, int]

# linux/netlink.h, linux/sock_diag.h, linux/inet_diag.h
NETLINK_SOCK_DIAG, SOCK_DIAG_BY_FAMILY, NLM_F_REQUEST = 4, 20, 1
HEADER = struct.Struct("=IHHII")
ALL_STATES, NO_COOKIE = 0xFFFFFFFF, b"\xff" * 8
INODE_OFFSET = HEADER.size + 68


def inode_by_netlink(local: Address, remote: Address) -> int:
    request = struct.pack("=BBxxI", socket.AF_INET, socket.IPPROTO_TCP, ALL_STATES)
    request += struct.pack("!HH16s16s4x", local[1], remote[1], socket.inet_aton(local[0]), socket.inet_aton(remote[0])) + NO_COOKIE
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_SOCK_DIAG) as kernel:
        kernel.send(HEADER.pack(HEADER.size + len(request), SOCK_DIAG_BY_FAMILY, NLM_F_REQUEST, 0, 0) + request)
        response = kernel.recv(4096)
    if HEADER.unpack_from(response)[1] != SOCK_DIAG_BY_FAMILY:
        raise OSError(errno.ENOENT, "the kernel does not report the socket")
    return int(struct.unpack_from("=I", response, INODE_OFFSET)[0])


def inode_by_proc(local: Address, remote: Address) -> int:
    ends = " ".join(f"{struct.unpack('=I', socket.inet_aton(host))[0]:08X}:{port:04X}" for host, port in (local, remote))
    return next((int(line.split()[9]) for line in Path("/proc/net/tcp").read_text().splitlines() if ends in line), 0)


def owner(local: Address, remote: Address, candidates: Iterable[int]) -> int | None:
    """The candidate process that has the TCP socket from `local` to `remote` open."""
    try:
        inode = inode_by_netlink(local, remote)
    except OSError:
        # A kernel without sock_diag gives the same error as a socket that was reset.
        inode = inode_by_proc(local, remote)
    if not inode:
        return None
    files: list[tuple[int, int, int]] = []
    for pid in candidates:
        with contextlib.suppress(OSError):
            numbers = sorted(map(int, os.listdir(f"/proc/{pid}/fd")), reverse=True)
            files += [(rank, pid, number) for rank, number in enumerate(numbers)]
    # A new socket is usually among the highest descriptors of its process.
    for _, pid, number in sorted(files):
        with contextlib.suppress(OSError):
            if os.readlink(f"/proc/{pid}/fd/{number}") == f"socket:[{inode}]":
                return pid
    return None
