"""The gate: holds back a message that promises durability until the log is fsynced.

An acknowledgement, a vote and a request for votes all state something about this node's durable
log. They leave, in order for each peer, once everything written before them has been fsynced.
AppendEntries and the requests that promise nothing pass at once: a leader may replicate in parallel
with its own fsync (Ongaro's thesis, section 10.2.1).
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable
from typing import Protocol

from msgspec.structs import replace

from .messages import (
    AppendEntries,
    AppendReply,
    Message,
    RepairData,
    SnapshotData,
    Vote,
    VoteRequest,
)

PROMISES = (AppendReply, Vote, VoteRequest)


class Durability(Protocol):
    """The WAL's progress: the log sequence numbers of its last write and last durable write."""

    @property
    def position(self) -> int: ...
    @property
    def durable_position(self) -> int: ...


class Gate:
    """Sends a node's messages, and delays votes and acknowledgements until the fsync.

    `emit(peer, message)` sends a message, or drops it. `reconnect()` drops all that are unsent.
    """

    def __init__(
        self,
        log: Durability,
        emit: Callable[[str, Message], None],
        reconnect: Callable[[], None] = lambda: None,
    ) -> None:
        self._log = log
        self._emit = emit
        self.reconnect = reconnect
        self._held: defaultdict[str, deque[tuple[int, Message]]] = defaultdict(deque)
        self._vote_position = 0
        self.sent_bytes = 0
        """Total size of the entries, snapshots and repairs that were sent."""

    @property
    def holds_vote(self) -> bool:
        """True while this node's newest vote, for itself or another node, waits for its fsync."""
        return self._vote_position > self._log.durable_position

    def record_vote(self) -> None:
        """Record that this node has just voted; `holds_vote` is true until that is durable."""
        self._vote_position = self._log.position

    def post_vote(self, peer: str, message: Vote | VoteRequest) -> None:
        """Post a message that reports this node's vote; `holds_vote` is true until it leaves."""
        self.record_vote()
        self.post(peer, message)

    def post(self, peer: str, message: Message) -> bool:
        """Send `message` and return True, or queue it and return False.

        Votes, vote requests and append replies are queued until all earlier WAL writes are durable.
        """
        if isinstance(message, PROMISES):
            position, held = self._log.position, self._held[peer]
            # `held`: a promise must not overtake an earlier one to the same peer.
            if held or position > self._log.durable_position:
                if held and held[-1][0] == position and _repeats(message, held[-1][1]):
                    held.pop()  # or a disk that hangs would collect a reply per heartbeat
                held.append((position, message))
                return False
        elif isinstance(message, AppendEntries):
            self.sent_bytes += len(message.entries)  # packed, so this is their size
        elif isinstance(message, (SnapshotData, RepairData)):
            self.sent_bytes += len(message.data or b"")
        self._emit(peer, message)
        return True

    def release(self) -> None:
        """Send the queued messages whose preceding WAL writes are now durable."""
        durable = self._log.durable_position
        for peer, held in self._held.items():
            while held and held[0][0] <= durable:
                self._emit(peer, held.popleft()[1])

    def forget(self, peer: str) -> None:
        """Drop the messages held for `peer`, whose connection broke."""
        self._held[peer].clear()


def _repeats(new: Message, old: Message) -> bool:
    """Return whether `new` is the same reply as `old`, to a later message."""
    if not (isinstance(new, AppendReply) and isinstance(old, AppendReply)):
        return False
    return new.sequence >= old.sequence and replace(old, sequence=new.sequence) == new
