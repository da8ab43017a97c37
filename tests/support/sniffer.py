"""A packet sniffer that sees all traffic between the namespaces of a `Network`."""

from __future__ import annotations

import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from .netns import Network

_ALL_PROTOCOLS: Final = 0x0003
_PACKET_BYTES: Final = 1 << 16
_TAIL_BYTES: Final = 64


class Sniffer:
    """Searches the traffic for texts, including ones that span two packets."""

    def __init__(self, *texts: bytes) -> None:
        self.found: set[bytes] = set()
        self.seen_bytes = 0
        self._texts = texts
        self._tails: dict[bytes, bytes] = {}
        """The end of the last packet of each connection and direction."""

    def take(self, packet: bytes) -> None:
        self.seen_bytes += len(packet)
        ends = packet[26:38]  # of IPv4 without options: addresses and ports
        text = self._tails.get(ends, b"") + packet[54:]
        self._tails[ends] = text[-_TAIL_BYTES:]
        self.found |= {each for each in self._texts if each in text or each in packet}


@contextmanager
def sniffing(network: Network, *texts: bytes) -> Iterator[Sniffer]:
    sniffer, is_over = Sniffer(*texts), threading.Event()
    with network.entered():
        raw = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(_ALL_PROTOCOLS))
    raw.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 << 20)
    raw.settimeout(0.1)

    def listen() -> None:
        while True:
            try:
                sniffer.take(raw.recv(_PACKET_BYTES))
            except TimeoutError:
                if is_over.is_set():
                    return

    thread = threading.Thread(target=listen)
    thread.start()
    try:
        yield sniffer
    finally:
        is_over.set()
        thread.join()
        raw.close()
