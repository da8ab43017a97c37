"""Events with dynamic consistency boundaries (DCB): the nodes run queries and judge conditions.

value         the event's data
header type   its type
header tags   its tags, a JSON array
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from itertools import chain
from typing import Final, Self, TypeVar

from eventsourcing.dcb.api import (
    DCBAppendCondition,
    DCBEvent,
    DCBQuery,
    DCBReadResponse,
    DCBRecorder,
    DCBSequencedEvent,
    DCBSubscription,
)
from eventsourcing.persistence import ProgrammingError

from ..answers.conditions import NoMatch, QueryItem, TermValues
from ..calls.read_options import PAGE_RECORDS
from ..record import Record
from ..sync_client import Client
from .failures import translated
from .streams import FRESH, Feed, check_keeps_all, header_of, prepare

_INDEXES: Final = {"type": "header:type", "tag": "header:tags[]"}
_Recorder = TypeVar("_Recorder", bound="CuteDCBRecorder")


class CuteDCBRecorder(DCBRecorder):
    """A recorder of tagged events in one stream. Several threads may use it at once."""

    def __init__(self, client: Client, stream: str, *, create: bool = True) -> None:
        """Use `stream`; with `create`, create it and its indexes where they are missing."""
        self.client = client
        self.stream = stream
        if create:
            check_keeps_all(prepare(client, stream, _INDEXES))

    def read(
        self, query: DCBQuery | None = None, *, after: int | None = None, limit: int | None = None
    ) -> DCBReadResponse:
        """Return the events after position `after` that match, as they were at one moment.

        The response's `head` is the last position of that moment; with `limit`, of the last event.
        """
        if limit == 0:
            return _Response([], None)
        items, offset = _items_of(query), _offset_of(after)
        with translated():
            if limit is not None:
                found = self.client.query(
                    self.stream, *items, after=offset, limit=limit, consistency=FRESH
                ).records
                return _Response(found, _event_of(found[-1]).position if found else None)
            pages = self.client.query_pages(
                self.stream, *items, after=offset, limit=PAGE_RECORDS, consistency=FRESH
            )
            first = next(pages)
        records = chain.from_iterable(page.records for page in chain([first], pages))
        return _Response(records, first.high_watermark or None)

    def append(
        self, events: Sequence[DCBEvent], condition: DCBAppendCondition | None = None
    ) -> int:
        """Record all events or none, and return the position of the last.

        Raises IntegrityError if an event after the condition's position matches its query.
        """
        if not events:
            raise ProgrammingError("an append has at least one event")
        only_if = None
        if condition is not None:
            items = _items_of(condition.fail_if_events_match)
            only_if = NoMatch.any(*items, after=_offset_of(condition.after))
        with translated():
            receipt = self.client.produce(self.stream, [*map(_record_of, events)], only_if=only_if)
        return receipt.last_offset + 1

    def subscribe(
        self, query: DCBQuery | None = None, *, after: int | None = None
    ) -> DCBSubscription[Self]:
        """Return an iterator of the matching events after `after`, which waits for new ones."""
        return _Subscription(self, query, after)


class _Response(DCBReadResponse):
    """The events of a read; later pages are fetched when the iteration reaches them."""

    def __init__(self, records: Iterable[Record], head: int | None) -> None:
        self._records = iter(records)
        self._head = head

    @property
    def head(self) -> int | None:
        return self._head

    def __next__(self) -> DCBSequencedEvent:
        with translated():
            return _event_of(next(self._records))


class _Subscription(DCBSubscription[_Recorder]):
    """A subscription to which the nodes push all events; it leaves out those that do not match."""

    def __init__(self, recorder: _Recorder, query: DCBQuery | None, after: int | None) -> None:
        super().__init__(recorder, query, after)
        self._feed = Feed(recorder.client, recorder.stream, after)

    def __next__(self) -> DCBSequencedEvent:
        for found in map(_event_of, self._feed):
            if _matches(self._query, found.event):
                return found
        raise StopIteration

    def stop(self) -> None:
        """End the iteration, also one that waits in another thread."""
        super().stop()
        self._feed.close()


def _items_of(query: DCBQuery | None) -> list[QueryItem]:
    """Return the query in the client's form, where an item without terms matches every event."""
    items: list[QueryItem] = []
    for item in query.items if query else ():
        terms: list[tuple[str, TermValues]] = [("tag", tag) for tag in item.tags]
        items.append([*terms, ("type", list(item.types))] if item.types else terms)
    return items or [[]]


def _matches(query: DCBQuery | None, event: DCBEvent) -> bool:
    if query is None or not query.items:
        return True
    return any(
        (not item.types or event.type in item.types) and set(item.tags) <= set(event.tags)
        for item in query.items
    )


def _offset_of(position: int | None) -> int:
    """Return the offset of the event at a position; -1 for what lies before the first."""
    return max(position or 0, 0) - 1


def _record_of(event: DCBEvent) -> Record:
    if isinstance(event.tags, str) or not all(isinstance(tag, str) for tag in event.tags):
        raise TypeError(f"tags: a list of str is wanted, not {event.tags!r:.100}")
    tags = json.dumps([*event.tags], ensure_ascii=False, separators=(",", ":"))
    return Record(event.data, headers={"type": event.type, "tags": tags})


def _event_of(record: Record) -> DCBSequencedEvent:
    tags = json.loads(header_of(record, "tags"))
    event = DCBEvent(header_of(record, "type"), record.value or b"", tags)
    return DCBSequencedEvent(event, position=(record.offset or 0) + 1)
