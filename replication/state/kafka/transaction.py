"""One open Kafka transaction, and its writes; `open_transactions.py` has the table of them."""

from __future__ import annotations

from collections.abc import Container, Iterable
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from ...model.group_metadata import Committer
from ...model.kafka_ids import is_later
from ..commands import AppendBatch, CommitOffset, Transact, WriteId

WRITE_BYTES = 256
"""Overhead counted for each write, so that many small ones are bounded too."""


class StagedWrites(NamedTuple):
    """An open transaction's batches for one partition, spilled to a staging stream."""

    staging_id: int
    summary: AppendBatch
    """The batches' totals as an append without a body."""


class Commit(NamedTuple):
    command: Transact
    staging_ids: dict[str, int]
    """Staging stream ids by stream name, for the appends of `command` that have no body."""
    transaction: OpenTransaction
    """The transaction that ended; it is lost if `command` is refused."""


class OpenTransaction(msgspec.Struct, array_like=True, tag=31):
    """An open transaction; also a section of the checkpoint, from feature level 6 on."""

    producer_id: int
    ends_at: int
    """Log time at which the transaction times out."""
    size: int = 0
    """Bytes of the transaction's writes in memory, excluding batches in staging streams."""
    appends: list[AppendBatch] = []
    commits: list[CommitOffset] = []
    refused: list[WriteId] = []
    """Writes that were refused and not yet sent again; until they are, the commit fails."""
    failure: tuple[int, str] | None = None
    """Kafka's error code and text for a permanently refused write; later writes get it too."""
    staged: dict[str, StagedWrites] = msgspec.field(default_factory=dict, name="asides")
    """The partitions whose batches are in staging streams, by name."""
    staged_bytes: int = msgspec.field(default=0, name="aside_bytes")

    @property
    def has_writes(self) -> bool:
        return bool(self.appends or self.staged or self.commits)

    def all_appends(self) -> list[AppendBatch]:
        """Return its batches in memory, and then the summary of each staged partition."""
        return [*self.appends, *(staged.summary for staged in self.staged.values())]

    def streams(self) -> set[str]:
        """Return the names of the streams that it appends to or commits offsets in."""
        named = {each.stream for each in self.appends} | {each.stream for each in self.commits}
        return named.union(self.staged)

    def drop_writes(self, streams: Container[str]) -> None:
        """Remove the batches and offsets of `streams`. Only the batches in memory free bytes."""
        freed = sum(size_of(each) for each in self.appends if each.stream in streams)
        # A size of 0 would mean that it never had writes, and so may have lost them.
        self.size = max(self.size - freed, WRITE_BYTES)
        self.appends = [each for each in self.appends if each.stream not in streams]
        self.commits = [each for each in self.commits if each.stream not in streams]
        self.staged = {name: each for name, each in self.staged.items() if name not in streams}


class CommitterRows(msgspec.Struct, frozen=True, array_like=True, tag=32):
    """Checkpoint section of the members whose offsets open transactions hold, from level 9 on."""

    rows: list[tuple[int, str, Committer]]
    """Each producer id, group and member."""


def follows_refused(refused: Iterable[WriteId], stream: str, sequence: int) -> bool:
    """Return whether an earlier batch of the stream is among the refused writes."""
    firsts = (at for name, at in refused if name == stream and isinstance(at, int))
    return any(is_later(sequence, at) for at in firsts)


def size_of(append: AppendBatch) -> int:
    return WRITE_BYTES + len(append.body)


def add_to_summary(summary: AppendBatch, append: AppendBatch) -> AppendBatch:
    """Return `summary` (see `StagedWrites`) with the totals of `append` added."""
    stamps = (each.max_timestamp for each in (summary, append) if each.max_timestamp is not None)
    return replace(
        summary,
        count=summary.count + append.count,
        record_bytes_max=max(summary.record_bytes_max, append.record_bytes_max),
        max_timestamp=max(stamps, default=None),
        keyless=min(summary.keyless + append.keyless, summary.count + append.count),
    )
