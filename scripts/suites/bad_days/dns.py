"""A name server for A and AAAA records, which can be made silent."""

import ipaddress
import socket
import struct
import threading
from collections.abc import Mapping, Sequence

Records = Mapping[str, Sequence[str]]

HEADER_BYTES = 12
IP_VERSION_OF_TYPE = {1: 4, 28: 6}
# An authoritative response, with recursion available.
RESPONSE_FLAGS, NO_SUCH_NAME = 0x8580, 3
POINTER_TO_QUESTION, CLASS_INTERNET, TTL_SECONDS = 0xC00C, 1, 1


def response_to(query: bytes, records: Records) -> bytes:
    labels, at = [], HEADER_BYTES
    while length := query[at]:
        labels.append(query[at + 1 : at + 1 + length].decode())
        at += 1 + length
    name, (kind,) = ".".join(labels).lower(), struct.unpack_from("!H", query, at + 1)
    addresses = [ipaddress.ip_address(text) for text in records.get(name, ())]
    answers = [
        struct.pack("!HHHIH", POINTER_TO_QUESTION, kind, CLASS_INTERNET, TTL_SECONDS, len(address.packed)) + address.packed
        for address in addresses
        if address.version == IP_VERSION_OF_TYPE.get(kind)
    ]
    flags = RESPONSE_FLAGS | (0 if name in records else NO_SUCH_NAME)
    return query[:2] + struct.pack("!HHHHH", flags, 1, len(answers), 0, 0) + query[HEADER_BYTES : at + 5] + b"".join(answers)


class NameServer:
    """Serves `records` until the process exits. `views` overrides them by the caller's address. Both may change."""

    def __init__(self, address: str, records: Records, views: Mapping[str, Records]) -> None:
        self.records, self.views = records, views
        # The port stays open, so a resolver gets no ICMP error and waits for its timeout.
        self.is_silent = False
        self.socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self.socket.bind((address, 53))
        threading.Thread(target=self.serve, daemon=True).start()

    def serve(self) -> None:
        while True:
            query, caller = self.socket.recvfrom(4096)
            if not self.is_silent:
                self.socket.sendto(response_to(query, {**self.records, **self.views.get(caller[0], {})}), caller)
