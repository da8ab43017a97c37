"""Stray messages: copies of earlier ones, which arrive again, out of order, or terms later.

Raft must tolerate them. Over TCP they take a rare series of delays and reconnections, which one
event replaces here. The core may rely on two things that connections do guarantee:

- A message comes from the disk that its sender's last `Hello` named.
- A process gets no message from its present leader that was sent before it started.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING

from cute_logger.replication.raft.messages import AppendEntries, CommitNotice, SnapshotOffer

from .checks.records import Packet
from .disk import Disk

if TYPE_CHECKING:
    from .process import Process

FROM_LEADERS = (AppendEntries, CommitNotice, SnapshotOffer)


class Strays:
    def __init__(self) -> None:
        self._sent: dict[tuple[Disk, Disk], dict[str, list[Packet]]] = defaultdict(dict)
        """All messages, also the lost ones, by the disks at both ends and by their class's name."""

    def record(self, source: Disk, target: Disk, packet: Packet) -> None:
        self._sent[source, target].setdefault(type(packet.message).__name__, []).append(packet)

    def kinds(self, source: Disk, target: Disk) -> list[str]:
        return list(self._sent[source, target])

    def find(self, source: Disk, target: Process, kind: str, age: int) -> Packet | None:
        """Return a message that may arrive now: the newest of its kind but `age`, or the first."""
        packets = self._sent[source, target.disk].get(kind)
        if not packets or source.is_rolled_back:  # no connection of such a disk was admitted
            return None
        packet = packets[max(0, len(packets) - 1 - age)]
        connection = target.node.links.inbound.get(packet.sender)
        if connection is None or connection.hello.disk_id != source.id:
            return None
        message = packet.message
        is_current = isinstance(message, FROM_LEADERS) and message.term >= target.wal.term
        return None if is_current and packet.sent_at <= target.started_at else packet
