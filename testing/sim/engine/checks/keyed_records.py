"""Checks of compacted streams.

- A record that is there is the one that was appended at its offset, unchanged.
- A record that is missing has a newer one of its key, or is a tombstone.
- In the end every key's newest record is there; if that is a tombstone and gone, nothing older of
  its key is left.
"""

from __future__ import annotations

from collections.abc import Callable

from cute_logger.replication.model.types import Receipt
from cute_logger.replication.state import settings as policy
from cute_logger.replication.state.commands import AppendBatch
from cute_logger.replication.state.stream import Stream
from cute_logger.storage.batches.batch import Batch
from cute_logger.storage.batches.codec import decompress
from cute_logger.storage.batches.record import StoredRecord, decode_rows

_BODY_BYTES_MAX = 1 << 20


class KeyedRecords:
    """A copy of every record appended to compacted streams, to check what compaction removes."""

    def __init__(self, violate: Callable[[str, str], None]) -> None:
        self._violate = violate
        self._streams: dict[int, dict[int, StoredRecord]] = {}
        self._newest: dict[int, dict[bytes | None, int]] = {}

    def record_batch(self, stream: Stream, item: AppendBatch, receipt: Receipt) -> None:
        """Record a batch of a compacted stream when the first node applies it."""
        if not policy.has_compact_policy(stream.config):
            return
        records = self._streams.setdefault(stream.id, {})
        newest = self._newest.setdefault(stream.id, {})
        rows = decode_rows(decompress(item.codec, item.body, _BODY_BYTES_MAX))
        for offset, (key, value, headers, own) in enumerate(rows, receipt.first_offset):
            stamp = receipt.timestamp if own is None else own
            records[offset] = StoredRecord(offset, stamp, key, value, headers or {})
            newest[key] = offset

    def knows(self, stream_id: int) -> bool:
        return stream_id in self._streams

    def check(self, where: str, stream_id: int, batches: list[Batch]) -> None:
        """Check batches against the appends: only what compaction may remove is missing."""
        known = self._streams[stream_id]
        for batch in batches:
            found = {record.offset: record for record in batch.records()}
            for offset in range(batch.base_offset, batch.next_offset):
                record, wanted = found.get(offset), known.get(offset)
                if wanted is None or record not in (wanted, None):
                    text = f"{where}: stream {stream_id} at {offset}"
                    self._violate("wrong record", text)
                elif record is None:
                    self._check_hole(where, stream_id, wanted)

    def _check_hole(self, where: str, stream_id: int, missing: StoredRecord) -> None:
        is_newest = self._newest[stream_id][missing.key] == missing.offset
        if missing.key is None or (is_newest and missing.value is not None):
            text = f"{where}: stream {stream_id} has lost {missing.offset} of key {missing.key!r}"
            self._violate("a newest record is lost", text)

    def check_end(self, where: str, stream: Stream, batches: list[Batch]) -> None:
        """Check that no record outlives the tombstone that deleted it."""
        if stream.id not in self._streams:
            return
        left = {record.offset: record for batch in batches for record in batch.records()}
        for key, offset in self._newest[stream.id].items():
            if key is None or offset < stream.log_start_offset or offset in left:
                continue
            older = [each for each in left if left[each].key == key]
            if [each for each in older if each >= stream.log_start_offset]:
                text = f"{where}: {older} of key {key!r} outlive the tombstone at {offset}"
                self._violate("a deleted record is back", text)
