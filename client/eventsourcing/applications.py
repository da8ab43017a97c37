"""Recorders that expose an application's events in stream order, with gapless notification ids."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing
from itertools import islice
from typing import Any

from eventsourcing.persistence import (
    ApplicationRecorder,
    Notification,
    ProcessRecorder,
    StoredEvent,
    Subscription,
)

from ..api.read_options import PAGE_RECORDS
from ..sync_client import Client
from .aggregates import CuteAggregateRecorder, to_notification, topic_of
from .failures import translate_errors
from .streams import Feed, last_position, records_between
from .tracking import CuteTrackingRecorder


class CuteApplicationRecorder(CuteAggregateRecorder, ApplicationRecorder):
    """A recorder of events that also reads and follows them across aggregates."""

    def insert_events(
        self, stored_events: Sequence[StoredEvent], **kwargs: Any
    ) -> Sequence[int] | None:
        """Record all events or none, and return their ids. Raises IntegrityError."""
        first = self._write(stored_events, self._send) if stored_events else 0
        return [*range(first, first + len(stored_events))]

    def select_notifications(
        self,
        start: int | None,
        limit: int,
        stop: int | None = None,
        topics: Sequence[str] = (),
        *,
        inclusive_of_start: bool = True,
    ) -> Sequence[Notification]:
        """Return `limit` events with ids in `[start, stop]`; fewer only if there are no more."""
        after = max((start or 0) - inclusive_of_start, 0)
        if limit <= 0 or (stop is not None and stop <= after):
            return []
        page_records = PAGE_RECORDS if topics else limit
        records = records_between(self.client, self.stream, after, stop, page_records)
        with translate_errors(), closing(records):
            wanted = (each for each in records if not topics or topic_of(each) in topics)
            return [to_notification(each) for each in islice(wanted, limit)]

    def max_notification_id(self) -> int | None:
        """Return the id of the newest event; None if there is none."""
        with translate_errors():
            return last_position(self.client, self.stream)

    def subscribe(
        self, gt: int | None = None, topics: Sequence[str] = ()
    ) -> Subscription[ApplicationRecorder]:
        """Return an iterator of the events after id `gt`, which waits for new ones."""
        return CuteSubscription(self, gt, topics)


class CuteSubscription(Subscription[CuteApplicationRecorder]):
    """A subscription to which the nodes push events; it continues at another node if one fails."""

    def __init__(
        self, recorder: CuteApplicationRecorder, gt: int | None, topics: Sequence[str]
    ) -> None:
        super().__init__(recorder, gt, topics)
        self._feed = Feed(recorder.client, recorder.stream, gt)

    def __next__(self) -> Notification:
        for record in self._feed:
            if not self._topics or topic_of(record) in self._topics:
                return to_notification(record)
        raise StopIteration

    def stop(self) -> None:
        """End the iteration, also one that waits in another thread."""
        super().stop()
        self._feed.close()


class CuteProcessRecorder(CuteTrackingRecorder, CuteApplicationRecorder, ProcessRecorder):
    """A recorder that writes a follower's new events in one transaction with its tracking record,
    the position of the upstream event that was processed.
    """

    def __init__(
        self, client: Client, stream: str, tracking_stream: str, *, create: bool = True
    ) -> None:
        """Use both streams; with `create`, create them and their indexes where they are missing."""
        CuteApplicationRecorder.__init__(self, client, stream, create=create)
        CuteTrackingRecorder.__init__(self, client, tracking_stream, create=create)

    def insert_events(
        self, stored_events: Sequence[StoredEvent], **kwargs: Any
    ) -> Sequence[int] | None:
        """Record the events and the argument `tracking`, all or nothing. Raises IntegrityError."""
        tracking = kwargs.get("tracking")
        if tracking is None:
            return super().insert_events(stored_events)
        if not stored_events:
            self.transact(tracking)
            return []
        first = self._write(stored_events, lambda each: self.transact(tracking, *each).appends[0])
        return [*range(first, first + len(stored_events))]
