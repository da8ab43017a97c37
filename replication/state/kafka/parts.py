"""One open Kafka transaction, and its parts; `held.py` has the table of them."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from ...model.kafka_ids import is_later
from ..commands import AppendBatch, CommitOffset, Part, Transact

PART_BYTES = 256
"""Overhead counted for each part, so that many small ones are bounded too."""


class Aside(NamedTuple):
    """One partition's batches in a side stream."""

    side: int
    summary: AppendBatch
    """All of them as one append without a body, by which the commit judges them again."""


class Commit(NamedTuple):
    command: Transact
    sides: dict[str, int]
    """Side ids by stream name, for the command's appends that are summaries."""


class Held(msgspec.Struct, array_like=True, tag=31):
    """An open transaction; also a section of the checkpoint, from feature level 6 on."""

    producer_id: int
    ends_at: int
    """Log time at which it is lost."""
    size: int = 0
    """Bytes in memory."""
    appends: list[AppendBatch] = []
    commits: list[CommitOffset] = []
    refused: list[Part] = []
    """Parts that were refused and not sent again yet; it is not committed without them."""
    failure: tuple[int, str] | None = None
    """Kafka's error code and text for a part that will not come again; later parts get it too."""
    asides: dict[str, Aside] = {}
    """The partitions whose batches are in side streams, by name."""
    aside_bytes: int = 0


def overtakes(refused: Iterable[Part], stream: str, sequence: int) -> bool:
    """Return whether an earlier batch of the stream is among the refused parts."""
    firsts = (at for name, at in refused if name == stream and isinstance(at, int))
    return any(is_later(sequence, at) for at in firsts)


def size_of(append: AppendBatch) -> int:
    return PART_BYTES + len(append.body)


def joined(summary: AppendBatch, append: AppendBatch) -> AppendBatch:
    """Return the summary with one more batch."""
    stamps = (each.max_timestamp for each in (summary, append) if each.max_timestamp is not None)
    return replace(
        summary,
        count=summary.count + append.count,
        record_bytes_max=max(summary.record_bytes_max, append.record_bytes_max),
        max_timestamp=max(stamps, default=None),
        keyless=min(summary.keyless + append.keyless, summary.count + append.count),
    )
