"""Committed Raft entries, as a node sends them to `cute backup follow`.

The encoding is msgpack, followed by its XXH3-128.
"""

from __future__ import annotations

import msgspec
import xxhash

_CHECKSUM_BYTES = 16


class RaftEntries(msgspec.Struct):
    cluster_id: str
    timestamp: int
    """Wall time in ms; every write acknowledged before it is at or below `applied_index`."""
    applied_index: int
    first: int
    """Raft index of the first entry. If the node's log does not contain the requested index, this
    is the nearest one that it could serve, and there are no entries."""
    term_before: int = 0
    digest_before: bytes | None = None
    """The `entry_digest` of the entry before `first`; None if not requested, or dropped."""
    entries: list[tuple[int, memoryview]] = []
    """Each entry's term and payload."""

    def encode(self) -> bytes:
        body = msgspec.msgpack.encode(self)
        return body + xxhash.xxh3_128_digest(body)

    @classmethod
    def decode(cls, data: bytes) -> RaftEntries:
        """Decode a response. Raises ValueError."""
        body = memoryview(data)[:-_CHECKSUM_BYTES]
        if xxhash.xxh3_128_digest(body) != data[-_CHECKSUM_BYTES:]:
            raise ValueError("checksum mismatch")
        return msgspec.msgpack.decode(body, type=cls)


def entry_digest(payload: bytes | memoryview) -> bytes:
    """Return a digest that tells apart entries of two histories with the same index and term."""
    return xxhash.xxh3_64_digest(payload)
