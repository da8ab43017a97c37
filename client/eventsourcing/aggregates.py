"""The events, or the snapshots, of all aggregates of an application, in one stream.

    key            the aggregate's id
    value          the state, as the application's mapper made it
    header topic   the event's class
    header event   ID/VERSION, the version in 19 digits so that texts sort as numbers do
    header id      `text` if the id is a str; absent for a UUID

The secondary index on `event` does what the primary key does in a database: an aggregate is a range
of it, and an append has the condition that its entries are new. So a recorder remembers nothing,
and a save is one request.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from contextlib import closing
from hashlib import sha256
from itertools import islice
from typing import Any, Final
from urllib.parse import quote
from uuid import UUID

from eventsourcing.persistence import (
    AggregateRecorder,
    DataError,
    IntegrityError,
    Notification,
    StoredEvent,
)

from ..answers.conditions import Condition, NoMatch, Unchanged
from ..answers.groups import TxAppend
from ..calls.read_options import PAGE_RECORDS
from ..record import Record
from ..sync_client import Client
from .failures import translated
from .streams import FRESH, check_keeps_all, header_of, prepare

INDEX: Final = "by-event"
_VERSION_DIGITS: Final = 19
_VERSION_END: Final = 2**63
_ID_BYTES_MAX: Final = 400
"""Longest id that stands in the header `event` as it is: an index sorts by the first 480 bytes."""
_CONDITIONS_MAX: Final = 100
"""A node's limit of conditions in one append; a transaction can have more appends."""
_FEW_EVENTS: Final = 8
"""Most events of one aggregate that get a condition each; more would cost more than a search."""


class CuteAggregateRecorder(AggregateRecorder):
    """A recorder of events by aggregate and version. Several threads may use it at once."""

    def __init__(self, client: Client, stream: str, *, create: bool = True) -> None:
        """Use `stream`; with `create`, create it and its index where they are missing."""
        self.client = client
        self.stream = stream
        if create:
            check_keeps_all(prepare(client, stream, {INDEX: "header:event"}))

    def insert_events(
        self, stored_events: Sequence[StoredEvent], **kwargs: Any
    ) -> Sequence[int] | None:
        """Record all events or none. Raises IntegrityError if an aggregate has such a version."""
        with translated():
            self._write(self._appends_of(stored_events))
        return None

    def select_events(
        self,
        originator_id: UUID | str,
        *,
        gt: int | None = None,
        lte: int | None = None,
        desc: bool = False,
        limit: int | None = None,
    ) -> Sequence[StoredEvent]:
        """Return an aggregate's events with versions in `(gt, lte]`, ordered by version."""
        start = 0 if gt is None else max(gt + 1, 0)
        end = _VERSION_END if lte is None else min(lte + 1, _VERSION_END)
        if start >= end or limit == 0:
            return []
        found = self.client.search(
            self.stream,
            INDEX,
            ge=_term(originator_id, start),
            lt=_term(originator_id, end),
            order="desc" if desc else "asc",
            limit=min(limit or PAGE_RECORDS, PAGE_RECORDS),
            consistency=FRESH,
        )
        with translated(), closing(found):
            return [
                StoredEvent(originator_id, _version(each), topic_of(each), each.value or b"")
                for each in islice(found, limit)
            ]

    def _appends_of(self, events: Sequence[StoredEvent]) -> list[TxAppend]:
        """Return the events as appends whose conditions say that no version is taken."""
        # Versions with gaps between them get a condition each: those in the gaps may be taken.
        runs = {
            aggregate: numbers
            for aggregate, numbers in _versions_by_aggregate(events).items()
            if _FEW_EVENTS < len(numbers) == max(numbers) - min(numbers) + 1
        }
        parts: list[tuple[list[Record | bytes | str], list[Condition]]] = []
        for event in events:
            if not parts or len(parts[-1][1]) == _CONDITIONS_MAX:
                parts.append(([], []))
            records, conditions = parts[-1]
            records.append(record := _record_of(event))
            run = runs.get(aggregate := str(event.originator_id))
            if run is None:
                conditions.append(NoMatch(INDEX, record.headers["event"], after=-1))
            elif event.originator_version == run[0]:
                conditions.append(self._still_free(aggregate, run))
        return [TxAppend(self.stream, records, only_if=held or None) for records, held in parts]

    def _still_free(self, aggregate: str, versions: Sequence[int]) -> Unchanged:
        """Check that the range of `versions` is free; return the condition that it stays so."""
        start, end = _term(aggregate, min(versions)), _term(aggregate, max(versions) + 1)
        pages = self.client.search_pages(
            self.stream, INDEX, ge=start, lt=end, limit=1, consistency=FRESH
        )
        ends = []
        with closing(pages):
            for page in pages:
                if page.records:
                    raise IntegrityError(f"{aggregate} has version {_version(page.records[0])}")
                ends.append(page.high_watermark)
        return Unchanged(aggregate, since=ends[0] - 1)

    def _write(self, appends: Sequence[TxAppend]) -> int:
        """Carry out the appends atomically; return the position of the first record, 0 if none."""
        if len(appends) > 1:
            return self.client.transact(appends).appends[0].first_offset + 1
        if not appends:
            return 0
        (only,) = appends
        return self.client.produce(only.stream, only.records, only_if=only.only_if).first_offset + 1


def notification_of(record: Record) -> Notification:
    version, text = _version(record), (record.key or b"").decode()
    return Notification(
        originator_id=text if record.headers.get("id") == "text" else UUID(text),
        originator_version=version,
        topic=topic_of(record),
        state=record.value or b"",
        id=(record.offset or 0) + 1,
    )


def topic_of(record: Record) -> str:
    return header_of(record, "topic")


def _record_of(event: StoredEvent) -> Record:
    headers = {"topic": event.topic, "event": _term(event.originator_id, event.originator_version)}
    if not isinstance(event.originator_id, UUID):
        headers["id"] = "text"
    return Record(event.state, key=str(event.originator_id).encode(), headers=headers)


def _term(aggregate: UUID | str, version: int) -> str:
    """Return the header `event`. The id is quoted, so its range contains no other aggregate."""
    name = quote(str(aggregate), safe="")
    if len(name) > _ID_BYTES_MAX:
        name = f"#{sha256(name.encode()).hexdigest()}"
    return f"{name}/{version:0{_VERSION_DIGITS}d}"


def _version(record: Record) -> int:
    return int(header_of(record, "event")[-_VERSION_DIGITS:])


def _versions_by_aggregate(events: Sequence[StoredEvent]) -> dict[str, list[int]]:
    """Return the events' versions. Raises IntegrityError for a repeated one, DataError."""
    versions = defaultdict[str, list[int]](list)
    for event in events:
        if not 0 <= event.originator_version < _VERSION_END:
            raise DataError(f"version {event.originator_version}: 0 to 2**63 - 1 is wanted")
        versions[str(event.originator_id)].append(event.originator_version)
    for aggregate, numbers in versions.items():
        if len(set(numbers)) < len(numbers):
            raise IntegrityError(f"two events of {aggregate} have the same version")
    return versions
