"""The checks' records of a cluster, a leader's term, and a message."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from cute_logger.replication.raft.messages import Message
from cute_logger.storage.wal.wal import Entry

from ..disk import Disk

if TYPE_CHECKING:
    from ..process import Process

NEVER = -1
"""A moment before all others."""


class Violation(Exception):
    def __init__(self, rule: str, facts: str) -> None:
        super().__init__(f"{rule}: {facts}")
        self.rule = rule


@dataclass(slots=True)
class Packet:
    """A message, with facts that only the checks see."""

    message: Message
    sender: str
    disk_id: str
    sent_at: int
    """The moment at which it was sent, by `Cluster.moment`."""
    proves: int = NEVER
    """A moment after which the sender was in the message's term. For a `ReadIndexReply`, a moment
    after which a majority was in the leader's term."""


@dataclass(slots=True)
class Tenure:
    """One term of one leader, and what has reached it from other disks in that term."""

    process: Process
    term: int
    log: list[Entry]
    """The leader's log. Entries of later terms may follow, after it has stepped down."""
    noop_index: int
    acked: dict[str, int] = field(default_factory=dict)
    """The highest Raft index that each disk has acknowledged."""
    replied: dict[str, int] = field(default_factory=dict)
    """The highest sequence number in each disk's `AppendReply`."""
    echoed: dict[str, int] = field(default_factory=dict)
    """The highest number that the leader has sent, in each disk's `AppendReply` or `Alive`."""
    confirmed: dict[str, int] = field(default_factory=dict)
    """The latest moment after which each disk's node is known to have been in this term."""
    heard_at: dict[str, float] = field(default_factory=dict)
    """The leader's time of each disk's last response."""
    grace_at: float = 0.0
    """The leader's time of its election, or of the last new member, voter or disk. Silence before
    that time proves nothing."""
    changed_at: float = 0.0
    """The leader's time of its last member list, for check-quorum at its next heartbeat."""


@dataclass(eq=False)
class History:
    """All that has happened in one cluster, also on the disks that are lost."""

    cluster_id: str
    disks: list[Disk] = field(default_factory=list)
    committed: list[Entry] = field(default_factory=list)
    commit_terms: list[int] = field(default_factory=list)
    """The lowest term in which each entry was committed."""
    tenures: dict[int, Tenure] = field(default_factory=dict)
    newest_term: int = 0
    """The highest term that has had a leader."""
    durable: dict[tuple[int, int], tuple[bytes, int]] = field(default_factory=dict)
    """The payload and the previous term of each entry that reached a disk, by index and term."""
    served: dict[str, int] = field(default_factory=dict)
    """The highest Raft index that local reads have seen, by disk id."""
    mistaken_disks: set[Disk] = field(default_factory=set)
    """The disks to which a leader has sent entries while its last `Hello` named another disk."""

    @classmethod
    def recovered_from(cls, disk: Disk) -> History:
        """Return the history that a forced recovery begins: all on `disk` counts as committed."""
        return cls(disk.cluster_id, [disk], list(disk.entries), [0] * disk.last_index)
