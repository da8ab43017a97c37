"""Helpers that create the recorders' streams and read them by position.

The library counts notification ids and positions from 1, so a record's is its offset + 1, and the
offset of the record after position N is N. So in a topic, the recorders use only the first
partition.
"""

from __future__ import annotations

from collections.abc import Generator, Mapping
from contextlib import closing, suppress
from typing import Final

from eventsourcing.persistence import DataError, ProgrammingError

from ...common.partitions import public_name, stored_name
from ..api.partial_results import RETENTION
from ..api.read_options import PAGE_RECORDS
from ..errors import BeyondHighWatermark, ClientUnusable, CuteError, Forbidden, UnknownStream
from ..models.descriptions import StreamInfo
from ..record import Record
from ..sync_client import Client
from .failures import translate_errors

FRESH: Final = "linearizable"
"""Consistency of all reads: the library expects to see what another process has just saved."""


def prepare_stream(
    client: Client,
    stream: str,
    indexes: Mapping[str, str],
    config: Mapping[str, str] | None = None,
) -> StreamInfo:
    """Create the stream and its secondary indexes, given as name and `on`, where they are missing.

    If all of them exist, a read-only token is enough. Raises the library's errors.
    """
    with translate_errors():
        try:
            last_position(client, stream)  # so that later reads see its creation
        except UnknownStream:
            client.create_stream(stored_name(stream), config)
        info = client.stream(public_name(stream))
        there = {index.name: index.on for index in client.indexes(public_name(stream))}
        for name, on in indexes.items():
            if there.get(name) == on:
                continue
            try:
                client.create_index(public_name(stream), name, on)
            except Forbidden as refusal:
                raise ProgrammingError(
                    f"stream {stream} lacks an index, which only an admin may create: start once"
                    f" with an admin's token, or run: cute index create {stream} {name} '{on}'"
                ) from refusal
    return info


def check_retains_all_records(info: StreamInfo) -> None:
    """Raise ProgrammingError if the stream has lost records, or is set to lose some."""
    reasons = [f"{name} is set" for name in RETENTION if info.config.get(name, -1) != -1]
    if info.config.get("cleanup.policy", "delete") != "delete":
        reasons.append("it is compacted")
    if info.log_start_offset:
        reasons.append(f"it is trimmed to offset {info.log_start_offset}")
    if reasons:
        raise ProgrammingError(f"stream {info.name} must keep all events: {', '.join(reasons)}")


def records_between(
    client: Client, stream: str, after: int, last: int | None, page_records: int
) -> Generator[Record]:
    """Yield the records after position `after`, up to `last` or the stream's present end."""
    pages = client.read_iter(
        public_name(stream),
        after,
        last,
        page_records=min(page_records, PAGE_RECORDS),
        consistency=FRESH,
    )
    with closing(pages), suppress(BeyondHighWatermark):
        yield from pages


def last_position(client: Client, stream: str) -> int | None:
    """Return the position of the newest record; None if there is none."""
    return (
        client.read_page(public_name(stream), -1, limit=1, consistency=FRESH).high_watermark or None
    )


def header_of(record: Record, name: str) -> str:
    """Return a header that every event has. Raises DataError for another program's record."""
    try:
        return record.headers[name]
    except KeyError:
        raise DataError(
            f"the record at offset {record.offset} is not an event: missing header {name}"
        ) from None


class Feed:
    """The records after a position, as they arrive. Any thread may close it."""

    def __init__(self, client: Client, stream: str, after: int | None) -> None:
        start = max(after or 0, 0)
        self._records = client.tail(public_name(stream), start)
        self._is_closed = False
        self._beyond: BeyondHighWatermark | None = None
        """The error to raise if the starting position was beyond the end of the stream. Events
        appended later do not make that position valid.
        """
        if start:
            try:
                client.read_page(public_name(stream), start, limit=1, consistency=FRESH)
            except BeyondHighWatermark as beyond:
                self._beyond = beyond
            except CuteError:
                pass  # the tail reports it, or waits for the cluster

    def __iter__(self) -> Feed:
        return self

    def __next__(self) -> Record:
        """Wait for the next record; end once the feed, or its application, is closed."""
        if self._is_closed:
            raise StopIteration
        with translate_errors():
            if self._beyond is not None:
                raise self._beyond
            try:
                return next(self._records)
            except ClientUnusable as unusable:
                if unusable.detail != "the client is closed":
                    raise  # its thread has failed, or belongs to the parent of a fork
        raise StopIteration

    def close(self) -> None:
        self._is_closed = True
        self._records.close()
