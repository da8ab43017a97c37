"""Receipts, pages and streams as a node answers them. Members not known here are ignored."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from ..protocol.batches import Cut, records_in
from ..protocol.wire import (
    INDEX_HEADER,
    STREAM_ID_HEADER,
    TERM_HEADER,
    MalformedAnswer,
    record_from,
)
from ..record import Record
from .decoding import Decoder, field_of, list_of, typed

READ_BYTES = 1024 * 1024
"""What a node looks at for one answer if not told otherwise."""


@dataclass(frozen=True, slots=True)
class Receipt:
    """Where an acknowledged batch is, for ever."""

    stream: str
    first_offset: int
    last_offset: int
    count: int
    timestamp: int
    """ms since the epoch, assigned by the leader."""
    term: int
    index: int
    """Number of the Raft entry: a session token for reads at any node."""
    duplicate: bool
    """True if the batch had been appended before and this is the first receipt again."""
    durability: str
    """`quorum`: on disk on a majority."""
    stream_id: str | None = None
    """Tells the stream from another one that gets its name later; None from an older node."""


@dataclass(frozen=True, slots=True)
class Page:
    """One answer to a read."""

    stream: str
    records: list[Record]
    next_offset: int
    """Where to read on."""
    log_start_offset: int
    high_watermark: int
    index: int
    term: int
    lag_ms: int
    """Milliseconds since the node that answered heard from the leader."""
    why: str | None = None
    """Why there are no records."""
    stream_id: str | None = None
    """Tells the stream from another one that gets its name later; None from an older node."""


@dataclass(frozen=True, slots=True)
class StreamInfo:
    name: str
    config: Mapping[str, int | str | bool]
    log_start_offset: int
    high_watermark: int
    bytes: int
    segments: int
    last_timestamp: int | None
    id: str | None = None
    """No other stream has it, of this name or another, in this cluster or another; None from an
    older node.
    """
    partitions: Sequence[str] = ()
    """Names of its partitions, each a stream, its own first; empty if it is the only one."""


receipt_from = Decoder(Receipt, renamed={"stream_id": "id"}, defaults={"durability": "quorum"})
stream_info_from = Decoder(
    StreamInfo,
    defaults={"last_timestamp": None},
    parts={"config": typed(dict)},  # values unchecked: a newer node's settings may be of any type
)
streams_from = field_of("streams", list_of(stream_info_from))
log_start_from = field_of("log_start_offset", typed(int))
_page_from = Decoder(Page, renamed={"stream_id": "id"}, parts={"records": list_of(record_from)})


def producer_from(shape: Any) -> tuple[int, int]:
    """Return a producer's id and epoch. Raises MalformedAnswer."""
    return field_of("id", typed(int))(shape), field_of("epoch", typed(int))(shape)


@dataclass(frozen=True, slots=True)
class StoredBatches:
    """An answer of stored batches as they are; what else JSON says is in its headers."""

    headers: Mapping[str, str]
    body: bytes

    def number(self, name: str) -> int:
        try:
            return int(self.headers[name])
        except (KeyError, ValueError) as error:
            raise MalformedAnswer(f"the answer lacks the header {name}") from error


def page_from(
    shape: Any, *, stream: str, limit: int | None = None, bytes_max: int | None = None
) -> Page:
    """Return a page; of batches with more than `limit` records, or `bytes_max`, only so much."""
    if isinstance(shape, StoredBatches):
        return _page_from_batches(shape, stream, limit, bytes_max)
    return _page_from(shape)


def _page_from_batches(
    answer: StoredBatches, stream: str, limit: int | None, bytes_max: int | None
) -> Page:
    cut = Cut(
        answer.number("Cute-Offset"),
        answer.number("Cute-Next-Offset"),
        limit,
        bytes_max or READ_BYTES,
    )
    records, next_offset = records_in(answer.body, cut)
    return Page(
        stream=stream,
        records=records,
        next_offset=next_offset if answer.body else cut.end,
        log_start_offset=answer.number("Cute-Log-Start-Offset"),
        high_watermark=answer.number("Cute-High-Watermark"),
        index=answer.number(INDEX_HEADER),
        term=answer.number(TERM_HEADER),
        lag_ms=answer.number("Cute-Lag-Ms"),
        why=answer.headers.get("Cute-Why"),
        stream_id=answer.headers.get(STREAM_ID_HEADER),
    )
