"""The positions that a follower has reached in other applications, in a compacted stream.

A record's key is the other application's name, its value the notification id in decimal digits.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from eventsourcing.persistence import IntegrityError, Tracking, TrackingRecorder

from ...common.partitions import number_of, public_name
from ..errors import ConditionFailed, UnknownKey
from ..models.conditions import Unchanged
from ..models.groups import TxAppend, TxReceipt
from ..record import Record
from ..sync_client import Client
from .failures import translate_errors
from .streams import FRESH, prepare_stream

_CONFIG: Final = {"cleanup.policy": "compact", "segment.bytes": "1MiB"}


class _TrackingRecord(NamedTuple):
    """The latest tracking record for one upstream application."""

    notification_id: int | None
    offset: int
    stream_id: str | None = None

    def is_before(self, notification_id: int) -> bool:
        return self.notification_id is None or self.notification_id < notification_id


class CuteTrackingRecorder(TrackingRecorder):
    """A recorder of tracking objects, whose ids only grow. Several threads may use it at once."""

    def __init__(self, client: Client, tracking_stream: str, *, create: bool = True) -> None:
        """Use `tracking_stream`; with `create`, create it and its index where they are missing."""
        self.client = client
        self.tracking_stream = tracking_stream
        self._tracking_partition = public_name(tracking_stream)
        self._written: dict[str, _TrackingRecord] = {}
        """The last tracking record that this recorder wrote, by application name; cached to avoid a
        read before the next write.
        """
        if create:
            prepare_stream(client, tracking_stream, {"by-key": "key"}, _CONFIG)

    def insert_tracking(self, tracking: Tracking) -> None:
        """Record a position. Raises IntegrityError unless it is beyond the recorded one."""
        self.transact(tracking)

    def max_tracking_id(self, application_name: str) -> int | None:
        """Return the recorded position in an application; None if there is none."""
        with translate_errors():
            return self._latest_tracking(application_name).notification_id

    def transact(self, tracking: Tracking, *appends: TxAppend) -> TxReceipt:
        """Record a position atomically with appends, such as those of a view kept in streams.

        Raises IntegrityError unless it is beyond the recorded one and all conditions hold.
        """
        name, number = tracking.application_name, tracking.notification_id
        record = Record(str(number).encode(), key=name.encode())
        with translate_errors():
            newest = self._written.get(name)
            if newest is None or not newest.is_before(number):
                newest = self._latest_with_id(name)
            while newest.is_before(number):
                unchanged = Unchanged(name, newest.offset, newest.stream_id)
                last = TxAppend(self._tracking_partition, record, only_if=unchanged)
                try:
                    receipt = self.client.transact([*appends, last])
                except ConditionFailed as failed:
                    # Reading the first partition again would not show a conflict in another.
                    is_elsewhere = number_of(str(failed.facts.get("stream", ""))) > 0
                    if failed.facts.get("part_index") != len(appends) or is_elsewhere:
                        raise
                    newest = self._latest_with_id(name)
                else:
                    written = receipt.appends[-1]
                    self._written[name] = _TrackingRecord(
                        number, written.first_offset, written.stream_id
                    )
                    return receipt
        raise IntegrityError(
            f"{name} is already tracked up to {newest.notification_id}, got {number}"
        )

    def _latest_with_id(self, application_name: str) -> _TrackingRecord:
        """Return an application's latest tracking record, together with the tracking stream's id.

        The id is read first, so that if the stream is replaced between the two reads, an append
        that is conditional on the result fails.
        """
        page = self.client.read_page(self._tracking_partition, -1, limit=1, consistency=FRESH)
        return self._latest_tracking(application_name)._replace(stream_id=page.stream_id)

    def _latest_tracking(self, application_name: str) -> _TrackingRecord:
        try:
            record = self.client.get(self._tracking_partition, application_name, consistency=FRESH)
        except UnknownKey as unknown:
            # An operator's tombstone makes a follower start over.
            deleted_at = unknown.facts.get("deleted_at")
            return _TrackingRecord(None, deleted_at if isinstance(deleted_at, int) else -1)
        return _TrackingRecord(int(record.value or 0), record.offset or 0)
