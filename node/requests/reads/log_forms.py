"""Formats of a page of the global order: records in JSON or msgpack, or whole batch bodies.

`application/vnd.cute.log` is msgpack with the fields of the other formats, except that these
replace `records`:

    names    [[stream, id], …]
    parts    [[number in `names`, index, number of the batch in its entry, base offset, timestamp,
               [[key, value, headers, timestamp, offset less the base offset], …]], …]

The rows are a batch's body as it is stored (`storage/batches/record.py`), so they ascend even when
the parts descend; without a fifth item their offsets are consecutive.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, Final, Literal

import msgspec
from msgspec import UNSET, UnsetType
from msgspec.structs import astuple

from cute_logger.common.type_mismatch import TypeMismatch, listed_mismatches

from ..context import Context
from . import log_pages
from .log_pages import Piece, Range
from .pages import PackedRecord, TextRecord, as_packed, as_text

LOG: Final = "application/vnd.cute.log"


class TextLogRecord(TextRecord, frozen=True, gc=False):
    """A record of the global order in JSON."""

    stream: str
    id: str
    """Id of the stream."""
    index: int
    """Raft index of the entry that appended the record; an entry may have many."""


class PackedLogRecord(PackedRecord, frozen=True, gc=False, kw_only=True):
    """A record of the global order in msgpack."""

    stream: str
    id: str
    """Id of the stream."""
    index: int
    """Raft index of the entry that appended the record; an entry may have many."""


class LogGap(msgspec.Struct):
    """Removed records with a Raft index greater than `after`; some may lie beyond `until`."""

    stream: str | None
    """Name of their stream; null if `why` is `forgotten`."""
    id: str | None
    """Id of that stream."""
    through: int
    """Raft index of the last removed record. The gap is reported until `after` reaches it."""
    at: int
    """Raft index of the entry that removed them."""
    why: Literal["trim", "deleted", "forgotten", "compacted"]
    """`trim`: manually or by retention. `deleted`: with their stream. `forgotten`: with streams
    that were deleted so long ago that it is not known whether they would match. `compacted`, only
    with `tombstones=1`: expired tombstones; `at` is then when the values that they deleted went."""


class LogPage[R: TextLogRecord | PackedLogRecord](msgspec.Struct):
    """A page of the global order."""

    records: Sequence[R]
    next: int
    """The `after` of the next read, on any node; with `order=desc` its `until`."""
    more: bool
    """True if the page ends before the range does, as far as this node has applied it."""
    within: str | UnsetType
    """The `within` of the next read; only if the page ends in the middle of an entry."""
    gaps: list[LogGap]
    """Records with a Raft index greater than `after` that were removed, and so are in no page."""
    after: int
    """The Raft index after which the range starts, even if it was given as a time."""
    until: int
    """The last entry of the range, as far as this node has applied it."""
    streams: int
    """Number of streams that match, and that the token may read."""
    ids: dict[str, str]
    """The id of each stream that `streams=` names without a wildcard, if it exists; a topic has
    that of its first partition. A reader that gets another id later has a restored or recreated
    stream."""
    index: int
    term: int
    lag_ms: int
    applied_term: int
    """Raft term of the last entry that this node has applied; the `term` of a later read."""
    shared_index: int | UnsetType = UNSET
    """The last Raft index that this cluster shares with `cluster`, if that is another one."""
    trimmed: dict[str, int] | UnsetType = UNSET
    """The log start offsets of the streams whose oldest records were removed, those with retention
    last. Only with `after=0`, which has no `gaps`, and only if there are such streams."""
    emptied: list[str] | UnsetType = UNSET
    """Up to 16 streams that were deleted once trims had emptied them, as by `delete.idle.ms`, the
    latest first. Only with `after=0`, and only if there are such streams."""
    type_mismatches: list[TypeMismatch] | UnsetType = UNSET
    """The terms that missed values because of their type; missing if there are none."""


def describe_page(
    context: Context, page: log_pages.LogPage, ids: dict[str, str], wanted: Range
) -> LogPage[Any]:
    """Return a page as it is sent, without its records."""
    status = context.live_replica().status
    return LogPage(
        records=[],
        next=page.next,
        more=page.has_more,
        within=UNSET if page.within is None else ".".join(map(str, page.within)),
        gaps=[LogGap(*gap) for gap in page.gaps],
        after=wanted.after,
        until=min(wanted.until, page.applied_index),
        streams=page.streams,
        ids=ids,
        index=page.applied_index,
        term=status.term,
        lag_ms=status.lag_ms,
        applied_term=status.applied_term,
        type_mismatches=listed_mismatches(page.budget.mismatches),
    )


def text_records(piece: Piece, *, is_down: bool = False) -> Iterator[TextLogRecord]:
    """Yield the records of `piece` for JSON, and remove each from it."""
    origin = piece.name, piece.stream.identity, piece.entry
    if not is_down:
        piece.records.reverse()
    while piece.records:
        yield TextLogRecord(*astuple(as_text(piece.records.pop())), *origin)  # type: ignore[call-arg]  # mypy cannot count them


def packed_records(piece: Piece, *, is_down: bool = False) -> Iterator[PackedLogRecord]:
    stream, index = piece.stream, piece.entry
    for record in reversed(piece.records) if is_down else piece.records:
        fields = astuple(as_packed(record))
        yield PackedLogRecord(*fields, stream=piece.name, id=stream.identity, index=index)


def encode_log_page(page: LogPage[Any], pieces: Sequence[Piece]) -> bytes:
    """Encode `pieces` and the metadata in `page` as `application/vnd.cute.log`."""
    numbers: dict[int, int] = {}
    names: list[tuple[str, str]] = []
    parts: list[tuple[int, int, int, int, int, object]] = []
    for piece in pieces:
        stream, base = piece.stream, piece.base_offset
        number = numbers.setdefault(stream.id, len(numbers))
        if number == len(names):
            names.append((piece.name, stream.identity))
        rows: object
        if piece.body is not None:
            rows = msgspec.Raw(piece.body)
        else:
            rows = [
                (each.key, each.value, each.headers or None, each.timestamp, each.offset - base)
                for each in piece.records
            ]
        parts.append((number, piece.entry, piece.number, base, piece.timestamp, rows))
    fields = msgspec.structs.asdict(page) | {"names": names, "parts": parts, "records": UNSET}
    return msgspec.msgpack.encode({field: at for field, at in fields.items() if at is not UNSET})
