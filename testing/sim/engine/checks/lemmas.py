"""Two steps of Raft's argument, which fail before a wrong step has done any damage.

- The term of a leader's message, a reply, a vote request or a vote is on its sender's disk.
- A read index rests on messages that a majority sent, in the leader's term, after the read began.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from cute_logger.replication.raft.core import RaftCore
from cute_logger.replication.raft.messages import (
    Alive,
    AppendEntries,
    AppendReply,
    Message,
    ReadIndexReply,
    ReadIndexRequest,
    SnapshotOffer,
    Vote,
    VoteRequest,
)

NEED_DURABLE_TERM = (AppendEntries, SnapshotOffer, AppendReply, VoteRequest, Vote)
CONFIRMATIONS = (AppendReply, Alive, ReadIndexRequest)


class Lemmas:
    """Checks the messages and the read indexes of all nodes. Times are the simulation's."""

    def __init__(self, violate: Callable[[str, str], None]) -> None:
        self._violate = violate
        self._confirmations: dict[tuple[str, str | None, int], float] = {}
        """When the newest confirmation that has arrived was sent, by receiver, disk and term."""
        self._replies: dict[tuple[str, int], float] = {}
        """Since when a majority had confirmed each read index, by follower and request."""
        self._last_reply: dict[str, float] = {}
        """The same time for the last read index that each follower has received."""

    def on_sent(self, core: RaftCore, peer: str, message: Message, now: float) -> None:
        if isinstance(message, NEED_DURABLE_TERM):
            durable_term = core.journal.wal.durable_term
            if message.term > durable_term:
                kind = type(message).__name__
                text = f"{core.node_id} sends {kind} of term {message.term}, has {durable_term}"
                self._violate("term is not durable", text)
        elif isinstance(message, ReadIndexReply) and message.index is not None:
            self._replies[peer, message.request] = self._confirmed_since(core, now)

    def on_received(self, node_id: str, disk_id: str, message: Message, sent_at: float) -> None:
        """Record a message from the node with the disk `disk_id`, before `node_id` handles it."""
        if isinstance(message, CONFIRMATIONS) and message.term:
            key = node_id, disk_id, message.term
            self._confirmations[key] = max(sent_at, self._confirmations.get(key, -math.inf))
        elif isinstance(message, ReadIndexReply) and message.index is not None:
            self._last_reply[node_id] = self._replies.pop((node_id, message.request), -math.inf)

    def on_read_index(self, core: RaftCore, began_at: float, now: float) -> None:
        """Check the index that a read has just got, from its own node or from the leader."""
        forwarded = self._last_reply.get(core.node_id, -math.inf)
        if max(forwarded, self._confirmed_since(core, now)) < began_at:
            text = f"{core.node_id} gets an index for a read that began at {began_at:.6f}"
            self._violate("read is not confirmed", text)

    def _confirmed_since(self, core: RaftCore, now: float) -> float:
        """Return the latest time since which a majority has sent this leader its own term."""
        if not core.is_leader:
            return -math.inf
        times = []
        for voter, disk_id in core.members.newest.voters().items():
            sent_at = self._confirmations.get((core.node_id, disk_id, core.term()), -math.inf)
            times.append(now if voter == core.node_id else sent_at)
        return sorted(times, reverse=True)[len(times) // 2]
