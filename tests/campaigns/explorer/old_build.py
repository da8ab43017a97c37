"""The messages of 0.14.0, as a translation at the edge of a current core."""

from __future__ import annotations

from msgspec.structs import replace

from cute_logger.replication.raft.messages import (
    Alive,
    AppendEntries,
    AppendReply,
    Message,
    ReadIndexRequest,
    SnapshotOffer,
)


class OldBuild:
    """Makes one process send and understand what 0.14.0 does."""

    def __init__(self) -> None:
        self._stale_sequences: dict[str, int] = {}
        """The number of each peer's last message of an earlier term."""

    def incoming(self, peer: str, message: Message, term: int) -> Message:
        if isinstance(message, AppendEntries | SnapshotOffer) and message.term < term:
            self._stale_sequences[peer] = message.sequence
        return _without_new_fields(message)

    def outgoing(self, peer: str, message: Message) -> Message:
        if isinstance(message, AppendReply) and not message.sequence:
            # That release echoes the number of a stale leader's message too.
            return replace(message, sequence=self._stale_sequences.get(peer, 0))
        return _without_new_fields(message)


def _without_new_fields(message: Message) -> Message:
    if isinstance(message, ReadIndexRequest):
        return ReadIndexRequest(message.request)
    if isinstance(message, Alive):
        return Alive(message.term)
    return message
