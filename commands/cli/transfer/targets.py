"""The appends of an import to one partition, and how they recognize an earlier import's."""

from __future__ import annotations

import re
from contextlib import suppress

import click
import xxhash

from cute_logger.client.async_client import AsyncClient
from cute_logger.client.errors import (
    ConditionFailed,
    IdempotencyConflict,
    OffsetTrimmed,
    UnknownIdempotencyKey,
)
from cute_logger.client.internal import default_timeout_s
from cute_logger.client.models.descriptions import StreamInfo
from cute_logger.client.models.streams import Receipt
from cute_logger.client.record import Record
from cute_logger.client.transport.calls.transfer_size import TransferSize
from cute_logger.common.partitions import public_name, stored_name, topic_of

from ...admin.state_streams import is_compacted
from ..shared.output import Counter
from .skipped_keys import SkippedKeys

BATCH_RECORDS = 1000
BATCH_BYTES = 1 << 20
_WAITING_BYTES_MAX = BATCH_BYTES * 9 // 8
"""Size up to which a buffer may be an earlier import's batch, whose lines had other layouts."""
RESTART_ADVICE = (
    "--by-key does not resume. To start again, use a new stream; or recreate this one, if it has no"
    " records that you need"
)
_INDEX_FIELD = re.compile(rb'\A(\{"stream": "[^"]*"), "index": [0-9]+')


class CannotResume(click.ClickException):
    """An earlier import had some of the input's records, but which ones is unknown."""


class OtherInput(CannotResume):
    """An earlier import had some of the input's lines, among others or in another order."""

    def __init__(self, stream: str) -> None:
        super().__init__(
            f"an earlier import into {stream} had some of these records, among others or in another"
            " order, and cannot be resumed with this input. Use its own input, or a new stream"
        )


class PlacedOtherwise(CannotResume):
    """An earlier import has put some of the input's records into other partitions."""

    def __init__(self, partition: str) -> None:
        """`partition` is the one in which it may have put them all."""
        name = public_name(partition)
        super().__init__(
            f"an earlier import into {topic_of(name)} has put some of these records into other"
            " partitions than they get now, and cannot be resumed. Import into a new topic; or, if"
            f" it has used only {name}, continue it with that name"
        )


class Target:
    """The part of an import that goes to one partition.

    Each batch's idempotency key is a digest of the partition's lines up to its first record. So a
    rerun finds each batch again, even if it ends earlier or later this time: a batch ends when the
    input pauses or ends, and when one of its keys appears in another partition.

    A slow link moves no batch's end: the batch is appended in parts. A rerun recognizes those by
    their keys, even if compaction has removed their records.

    An import that starts over, because the earlier one's records were removed, adds that one's
    first offset to its keys. So it can be resumed in turn.
    """

    def __init__(
        self,
        client: AsyncClient,
        stream: str,
        count_more: Counter,
        is_again: bool | None,
        skipped: SkippedKeys,
    ) -> None:
        """`stream` is the partition's stored name. `skipped` is kept current."""
        self.count = 0
        self.repeated = 0
        self.removed = 0
        """Count of the `repeated` records that the stream no longer has."""
        self.size = 0
        """Bytes of the lines that are not sent yet."""
        self._client = client
        self._stream = stream
        self._partition = public_name(stream)
        self._count_more = count_more
        self._part_size = TransferSize(BATCH_BYTES, default_timeout_s(client))
        self._has_appended = False
        """True once this run is past the records of earlier ones."""
        self._is_new = False
        """True if `continues_with` has found that no earlier import had the buffered lines."""
        self._lines = xxhash.xxh3_128()
        self._keys: list[str] = []
        """The idempotency key for each buffered record: a digest of all lines up to and including
        its own.
        """
        self._batch: list[Record] = []
        self._ahead = range(0)
        """Offsets that an earlier import appended beyond the last record matched so far."""
        self._is_again = is_again
        self._skipped = skipped
        self._is_compacted = False
        """Known once a batch of an earlier import is found."""
        self.suffix = ""
        """Suffix added to the idempotency keys if the import has started over; otherwise empty."""
        self._kept_from: int | None = None
        """Offset below which an earlier import's records count as removed; None until a batch of an
        earlier import is found.
        """
        self._source_count = 0
        """Number of the input's partitions that have begun to go here."""
        self._lowest_source = 0
        self._first_line = b""
        self._omits_index = False
        """True if the earlier import's lines lacked the field `index`, and so do the digests."""
        self._cut_count = 0
        """Number of batches that have ended because a key moved."""
        self._awaited_count = 0
        """Length of an earlier import's batch that the buffered records may be the beginning of."""

    async def begin_source(self, number: int, said: bytes, found: StreamInfo) -> None:
        """Take the first line of the input's partition `number`, before it is added.

        `found` is this partition as the import found it. A topic's export of 0.16.0 had one
        partition after another, and no `index`. An import of it is resumed if only that field
        differs. Raises CannotResume if the order of this partition's lines does.
        """
        self._source_count += 1
        if self._source_count > 1 and number > self._lowest_source:
            return  # such an export cannot have begun with this line
        self._lowest_source = number
        if found.log_start_offset == found.high_watermark:
            return
        plain = _without_index(said)
        if self._source_count == 1:
            self._first_line = plain
            if plain != said and not await self._import_beginning_with(said):
                self._omits_index = await self._import_beginning_with(plain) is not None
        elif plain != self._first_line:
            for line in {said, plain}:
                receipt = await self._import_beginning_with(line)
                if receipt is not None and receipt.first_offset >= found.log_start_offset:
                    raise OtherInput(self._stream)

    async def _import_beginning_with(self, said: bytes) -> Receipt | None:
        """Return the first receipt of the import whose first line for this partition was `said`."""
        key = idempotency_key_of(xxhash.xxh3_128(said))
        return await find_receipt(self._client, self._partition, key)

    @property
    def may_be_resuming(self) -> bool:
        """False once it is known that no earlier import had the lines so far."""
        return not (self._has_appended or self._is_new)

    async def continues_with(self, record: Record, said: bytes) -> bool:
        """Return whether an earlier import had this partition's lines so far, and then this one.

        The line is not added. A record that has been removed counts as equal.
        """
        if not self.may_be_resuming:
            return False
        lines = self._lines.copy()
        lines.update(_without_index(said) if self._omits_index else said)
        keys = [*self._keys, idempotency_key_of(lines)]
        start, offsets = 0, self._ahead
        while start + len(offsets) < len(keys):
            start += len(offsets)
            receipt = await find_receipt(self._client, self._partition, keys[start] + self.suffix)
            if start == len(self._keys):
                return receipt is not None
            if receipt is None:
                self._is_new = True
                return False
            offsets = range(receipt.first_offset, receipt.last_offset + 1)
        offset = offsets[len(self._keys) - start]
        with suppress(OffsetTrimmed):
            async for page in self._client.read_pages(self._partition, offset, offset + 1):
                for stored in page.records:
                    is_same_time = record.timestamp in (None, stored.timestamp)
                    return is_same_time and content_of(stored) == content_of(record)
        return True

    async def _receipt_of(self, key: str) -> Receipt:
        return self._checked(await self._client.idempotency_receipt(self._partition, key))

    async def _produce(self, records: list[Record], key: str) -> Receipt:
        receipt = await self._client.produce(self._partition, records, idempotency_key=key)
        return self._checked(receipt)

    def _checked(self, receipt: Receipt) -> Receipt:
        """Return a receipt of this partition. Raises CannotResume for that of another.

        After partitions were added, a key counts in all of them. The earlier import has then
        divided its lines differently, and its offsets mean nothing here.
        """
        if stored_name(receipt.stream) != self._stream:
            raise PlacedOtherwise(receipt.stream)
        return receipt

    def add(self, record: Record, said: bytes, size: int) -> None:
        """Buffer a record.

        `size` is the input line's length in bytes, and `said` is the normalized line from
        `parse_record`.
        """
        self._lines.update(_without_index(said) if self._omits_index else said)
        self._keys.append(idempotency_key_of(self._lines))
        self._batch.append(record)
        self.size += size

    @property
    def is_full(self) -> bool:
        return len(self._batch) >= BATCH_RECORDS or self.size >= BATCH_BYTES

    def count_cut(self, remembered: int) -> None:
        """Count a batch that ends because a key moves, in a stream that remembers so many appends.

        Raises click.ClickException before such batches displace the key of the import's first one.
        """
        self._cut_count += 1
        if self._cut_count > remembered // 2:
            raise click.ClickException(
                "the input's keys change partitions so often that the import could not be resumed"
                f" later: {self._stream} remembers {remembered:,} appends. Raise its setting"
                " dedupe.max.entries to twice the number of records, or import into an empty"
                " stream with --by-key"
            )

    async def send(self, *, is_last: bool = False) -> None:
        """Append the buffered records that no earlier import has appended.

        If an earlier import's batch was longer, and compaction has removed records of it, only the
        digest of the whole batch can tell. The records then wait for more, unless `is_last`.
        """
        may_wait = not is_last and self.size < _WAITING_BYTES_MAX
        if may_wait and len(self._batch) < self._awaited_count:
            return
        self._awaited_count = 0
        done = 0
        while done < len(self._batch) and not self._awaited_count:
            end = done + self._part_length()
            done += await self._append(self._batch[done:end], self._keys[done:end], may_wait)
        size = self.size * done // max(1, len(self._batch))
        del self._batch[:done], self._keys[:done]
        self.size -= size
        self.count += done
        self._count_more(done, size)

    def _part_length(self) -> int:
        """Return the number of the batch's records that the next append may have."""
        size = min(self.size, BATCH_BYTES)
        if not self._has_appended or size <= self._part_size.bytes:
            return len(self._batch)
        return max(1, len(self._batch) * self._part_size.bytes // size)

    async def _append(self, batch: list[Record], keys: list[str], may_wait: bool) -> int:
        """Append what is new; return the batch's length, less the records that have to wait."""
        count = len(batch)
        known = await self._count_matching(batch, self._ahead)
        if known < min(count, len(self._ahead)):
            self._check_divergence()
        self._count_duplicates(batch[:known], self._ahead[:known])
        self._ahead = self._ahead[known:] if known == len(batch) else range(0)
        batch, keys = batch[known:], keys[known:]
        key = keys[0] + self.suffix if keys else ""
        while batch:
            try:
                with self._part_size.measuring():
                    there = await self._produce(batch, key)
            except IdempotencyConflict:
                there = await self._receipt_of(key)
                is_part = there.count < len(batch)
                is_same = is_part and await self._is_stored(batch[: there.count], key)
            else:
                if not there.duplicate:
                    self._has_appended = True
                    self._skipped.discard(batch)
                    return count
                is_same = True
            if self._kept_from is None and await self._choose_key_suffix(key, there.first_offset):
                key = keys[0] + self.suffix
                continue
            offsets = range(there.first_offset, there.first_offset + there.count)
            if may_wait and len(batch) < len(offsets) and await self._has_holes(offsets):
                self._awaited_count = len(offsets)
                break
            known = len(offsets) if is_same else await self._count_matching(batch, offsets)
            if known < min(len(batch), len(offsets)):  # another import had the same prefix
                self._check_divergence()
                key += f"-{keys[-1]}"
                continue
            self._count_duplicates(batch[:known], offsets[:known])
            self._ahead = offsets[known:]
            batch, keys = batch[known:], keys[known:]
            key = keys[0] + self.suffix if keys else ""
        return count - len(batch)

    def _check_divergence(self) -> None:
        """Raise CannotResume if the input may not continue where it differs from an earlier one.

        A rerun finds such a batch only if it ends at the same line, which a key's move can change.
        The lines of several partitions may be the earlier ones in another order.
        """
        if self._cut_count or self._source_count > 1:
            raise OtherInput(self._stream)

    async def _has_holes(self, offsets: range) -> bool:
        """Return whether compaction has removed any of the records at `offsets`."""
        kept = self._retained_offsets(offsets)
        if not kept:
            return False
        pages = self._client.read_pages(self._partition, kept.start, kept.stop)
        return sum([len(page.records) async for page in pages]) < len(kept)

    async def _is_stored(self, records: list[Record], key: str) -> bool:
        """Return whether the append that has used `key` had exactly these records."""
        try:
            await self._produce(records, key)
        except IdempotencyConflict:
            return False
        return True

    async def _choose_key_suffix(self, key: str, first: int) -> bool:
        """Choose the idempotency key suffix after finding that an earlier import appended the batch
        with `key` at offset `first`. Return True if a suffix is needed.

        An import starts over, under a new suffix, if the earlier records were removed.
        """
        info = await self._client.stream(public_name(self._stream))
        is_empty = info.log_start_offset == info.high_watermark
        # Compaction removes only records that newer ones replace.
        self._is_compacted = is_compacted(info)
        self._kept_from = 0 if self._is_compacted and not is_empty else info.log_start_offset
        while first < info.log_start_offset and not self.count:
            suffix = f"-after-{first}"
            try:
                first = (await self._receipt_of(key + suffix)).first_offset
            except UnknownIdempotencyKey:
                if starts_over(self._stream, self._is_again, is_empty=is_empty):
                    self.suffix = suffix
                break
            self.suffix = suffix
        return bool(self.suffix)

    def _count_duplicates(self, records: list[Record], offsets: range) -> None:
        if records:
            self._skipped.add(self._stream, records, offsets.start, is_table=self._is_compacted)
        self.repeated += len(offsets)
        self.removed += len(offsets) - len(self._retained_offsets(offsets))

    def _retained_offsets(self, offsets: range) -> range:
        return range(max(offsets.start, self._kept_from or 0), offsets.stop)

    async def _count_matching(self, batch: list[Record], offsets: range) -> int:
        """Return how many leading records of `batch` equal the stream's records at `offsets`.

        Removed records cannot be compared, and count as equal.
        """
        offsets = offsets[: len(batch)]
        kept = self._retained_offsets(offsets)
        known = len(offsets) - len(kept)
        if not kept:
            return known
        async for page in self._client.read_pages(self._partition, kept.start, kept.stop):
            for record in page.records:
                if content_of(record) != content_of(batch[known]):
                    return known
                known += 1
        return known


class EmptyTarget(Target):
    """A partition that was empty when the import began, so that there is nothing to resume.

    The client gives each append a random idempotency key, which makes its own retries safe. Each
    append must directly follow the last, or it could replace another writer's newer values, or
    repeat the records of an import that began at the same time.
    """

    def __init__(
        self, client: AsyncClient, found: StreamInfo, count_more: Counter, skipped: SkippedKeys
    ) -> None:
        super().__init__(client, found.name, count_more, is_again=None, skipped=skipped)
        self._stream_id = found.id
        self._next_offset = found.high_watermark

    async def _append(self, batch: list[Record], keys: list[str], may_wait: bool) -> int:
        try:
            with self._part_size.measuring():
                receipt = await self._client.produce(
                    self._partition, batch, if_offset=self._next_offset, stream_id=self._stream_id
                )
        except ConditionFailed as error:
            raise click.ClickException(
                f"another writer has changed {self._stream} during the import. If that is another"
                f" import, it may still succeed; {RESTART_ADVICE}"
            ) from error
        self._next_offset = receipt.last_offset + 1
        self._has_appended = True
        return len(batch)


async def find_receipt(client: AsyncClient, stream: str, key: str) -> Receipt | None:
    """Return the receipt of the append that has used `key`; on a topic, in any partition."""
    with suppress(UnknownIdempotencyKey):
        return await client.idempotency_receipt(stream, key)
    return None


def starts_over(stream: str, is_again: bool | None, *, is_empty: bool) -> bool:
    """Return whether to repeat an earlier import whose first records were removed, and say so.

    The records would follow newer ones, so by default this happens only in an empty stream.
    """
    if is_again or (is_empty and is_again is None):
        click.echo(f"cute: an earlier import into {stream} was removed; importing again", err=True)
        return True
    return False


def idempotency_key_of(lines: xxhash.xxh3_128) -> str:
    return f"import-{lines.hexdigest()}"


def _without_index(said: bytes) -> bytes:
    return _INDEX_FIELD.sub(rb"\1", said)


def content_of(record: Record) -> tuple[object, ...]:
    return record.key, record.value, *record.header_list
