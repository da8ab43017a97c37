"""The appends of an import whose keys choose their partitions.

The input is appended in *rounds*: consecutive lines, as one batch for each of their partitions. All
batches of a round have the same idempotency key, a digest of the input up to its first line. So a
rerun finds a round without knowing how it was routed, and compares it with the input as a whole. An
import into one partition has the same keys, and counts as a series of rounds with one batch each.
"""

from __future__ import annotations

from collections import Counter as Tally
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from functools import partial

import xxhash

from cute_logger.client.aio.concurrency import for_each
from cute_logger.client.async_client import AsyncClient
from cute_logger.client.errors import IdempotencyConflict
from cute_logger.client.internal import default_timeout_s
from cute_logger.client.models.descriptions import StreamInfo
from cute_logger.client.models.streams import Receipt
from cute_logger.client.transport.calls.transfer_size import TransferSize
from cute_logger.common.partitions import number_of, public_name, stored_name

from ...admin.state_streams import is_compacted
from ...copying import HELD_BYTES_MAX, BufferedKeys, ConcurrentAppends
from ..reading.gaps import pages_skipping_gaps
from ..shared.output import Counter
from .placement import describe_partitions
from .skipped_keys import SkippedKeys
from .stored_round import Line, StoredBatch, StoredRound
from .targets import (
    BATCH_BYTES,
    BATCH_RECORDS,
    CannotResume,
    OtherInput,
    find_receipt,
    idempotency_key_of,
    starts_over,
)


class Rounds:
    """The lines of an import into a topic that are not sent yet, and the counts of the others."""

    def __init__(
        self,
        client: AsyncClient,
        topic: str,
        count_more: Counter,
        is_again: bool | None,
        skipped: SkippedKeys,
        suffix: str,
    ) -> None:
        """`suffix` is added to all idempotency keys. `skipped` is kept current."""
        self.count = 0
        self.repeated = 0
        self.removed = 0
        """Count of the `repeated` records that the topic no longer has."""
        self._client = client
        self._topic = topic
        self._count_more = count_more
        self._is_again = is_again
        self._skipped = skipped
        self._suffix = suffix
        self._sender = ConcurrentAppends()
        self._batch_size = TransferSize(BATCH_BYTES, default_timeout_s(client))
        self._lines: list[Line] = []
        self._tally = _RoundSize()
        self._key = ""
        """The idempotency key of the round that begins with the first of `_lines`."""
        self._is_resuming = True
        """False while this run is past the records of other runs."""
        self._partitions: Mapping[str, StreamInfo] = {}
        """The partitions as they were when a stored round was last found."""
        self._stored: StoredRound | None = None
        """The stored round with `_key`, while it is being compared."""
        self._counted: set[str] = set()
        """The partitions whose batch with `_key` is counted already."""
        self._has_tried_to_finish = False

    def add(self, line: Line) -> None:
        if not self._lines:
            self._key = line.idempotency_key + self._suffix
        self._lines.append(line)
        self._tally.add(line)

    @property
    def is_full(self) -> bool:
        return self._tally.is_full

    async def send_full(self) -> None:
        """Append the rounds that are full, so that their ends depend only on the input."""
        while self.is_full and await self._advance(is_last=False):
            pass

    async def send(self, *, is_last: bool) -> None:
        """Append the buffered records that no earlier import has appended.

        They wait for further lines if a stored round has more records, unless `is_last`.
        """
        while self._lines and await self._advance(is_last=is_last):
            pass

    async def _advance(self, *, is_last: bool) -> bool:
        """Take one step towards an empty buffer. Return False if that needs further lines."""
        if self._stored is None and self._is_resuming:
            self._stored = await self._find_round()
        if self._stored is not None:
            return await self._compare(self._stored, is_last=is_last)
        lines = self._next_round()
        self._is_resuming = not await self._append(lines)
        if not self._is_resuming:
            self._remove(lines)
        return True

    # ---- appends

    def _next_round(self) -> list[Line]:
        """Return the first lines that fit into a round. A key is in one of its batches at most."""
        size, keys = _RoundSize(), BufferedKeys[str]()
        for at, line in enumerate(self._lines):
            held = size.bytes[line.partition]
            is_too_large = held and held + line.size > self._batch_size.bytes
            if size.is_full or is_too_large or keys.other_holder(line.record.key, line.partition):
                return self._lines[:at]
            size.add(line)
            keys.add(line.record.key, line.partition)
        return [*self._lines]

    async def _append(self, lines: Sequence[Line]) -> bool:
        """Append a batch to each partition of `lines`. Return False if one has used `_key`."""
        batches = defaultdict[str, list[Line]](list)
        for line in lines:
            batches[line.partition].append(line)

        async def append(name: str, batch: Sequence[Line], size: int) -> None:
            with self._batch_size.measuring():
                is_stored = await self._produce(name, batch)
            if is_stored:
                self._counted.add(name)
                self._skipped.discard([line.record for line in batch])
                self.count += len(batch)
                self._count_more(len(batch), size)

        sizes = {name: sum(line.size for line in batch) for name, batch in batches.items()}
        await self._sender.send(
            (size, partial(append, name, batches[name], size)) for name, size in sizes.items()
        )
        return self._counted >= batches.keys()

    async def _produce(self, name: str, batch: Sequence[Line]) -> bool:
        """Return whether the partition `name` has this batch under `_key`, now or from before.

        After partitions were added, a key that one of them has used counts in all.
        """
        records, key = [line.record for line in batch], self._key
        try:
            receipt = await self._client.produce(public_name(name), records, idempotency_key=key)
        except IdempotencyConflict:
            return False
        return stored_name(receipt.stream) == name

    def _remove(self, stored: Iterable[Line]) -> None:
        """Drop the lines of the round with `_key`, and begin the next."""
        rest = _without(self._lines, stored)
        key = self._key_after(rest)
        self._lines, self._tally = [], _RoundSize()
        self._counted, self._has_tried_to_finish = set(), False
        for line in rest:
            self.add(line)
        self._key = key

    def _key_after(self, rest: Sequence[Line]) -> str:
        """Return the key of the next round, if the present one leaves the lines `rest`."""
        if rest and rest[0] is not self._lines[0]:
            return rest[0].idempotency_key + self._suffix
        return _derived_key(self._key, "rest")

    # ---- the rounds of earlier imports

    async def _find_round(self) -> StoredRound | None:
        """Return the stored round that has `_key`, if there is one."""
        receipts = await self._receipts_of(self._key)
        if receipts and not self.count:
            receipts = await self._pass_removed_imports(receipts)
        return await self._read_round(receipts) if receipts else None

    async def _receipts_of(self, key: str) -> list[Receipt]:
        """Return the receipts of a round in the order of their commits."""
        if await find_receipt(self._client, self._topic, key) is None:
            return []
        found = await describe_partitions(self._client, self._topic)
        self._partitions = {each.name: each for each in found}
        receipts: list[Receipt] = []

        async def look_up(name: str) -> None:
            if receipt := await find_receipt(self._client, public_name(name), key):
                receipts.append(receipt)

        await for_each([each.name for each in found if each.high_watermark], look_up)
        return sorted(receipts, key=lambda each: (each.index, each.stream))

    async def _pass_removed_imports(self, receipts: list[Receipt]) -> list[Receipt]:
        """Start over if the first round's records were removed; return that run's first round."""
        key, suffix = self._key, self._suffix
        while any(self._is_trimmed(each.stream, each.first_offset) for each in receipts):
            first = receipts[0]
            after = f"-after-{first.first_offset}"
            if number := number_of(first.stream):
                after += f"-in-{number}"
            later = await self._receipts_of(key + after)
            is_empty = not any(each.records for each in self._partitions.values())
            if not (later or starts_over(self._topic, self._is_again, is_empty=is_empty)):
                break
            receipts, self._key, self._suffix = later, key + after, suffix + after
        return receipts

    def _is_trimmed(self, partition: str, offset: int) -> bool:
        return offset < self._partitions[stored_name(partition)].log_start_offset

    async def _read_round(self, receipts: Sequence[Receipt]) -> StoredRound:
        offsets = {
            stored_name(each.stream): range(each.first_offset, each.last_offset + 1)
            for each in receipts
        }
        batches: dict[str, StoredBatch] = {}

        async def read(name: str) -> None:
            start = max(offsets[name].start, self._partitions[name].log_start_offset)
            stop, records = offsets[name].stop, []
            if start < stop:
                pages = pages_skipping_gaps(
                    self._client.read_pages,
                    public_name(name),
                    start,
                    stop,
                    consistency="linearizable",
                )
                records = [record async for page in pages for record in page.records]
            batches[name] = StoredBatch(offsets[name], records)

        await for_each(offsets, read)
        return StoredRound({name: batches[name] for name in offsets})

    async def _compare(self, stored: StoredRound, *, is_last: bool) -> bool:
        """Skip the lines of a stored round, or leave it to another input. Return False to wait."""
        while stored.compared_count < len(self._lines):
            if stored.is_matched or self._differs(stored):
                break
            stored.compare(self._lines[stored.compared_count])
        if not (stored.is_matched or self._differs(stored) or is_last):
            return False
        self._stored = None
        is_shorter_input = not stored.others
        if (stored.is_matched or is_shorter_input) and await self._has_removed_lines(stored):
            await self._skip(stored)
        else:
            await self._diverge(stored)
        return True

    def _differs(self, stored: StoredRound) -> bool:
        """Return whether the input has other lines, or more than the round can have lacked."""
        return (
            stored.is_contradicted
            or len(stored.others) > BATCH_RECORDS * len(self._partitions)
            or stored.others_size > 2 * HELD_BYTES_MAX
        )

    async def _has_removed_lines(self, stored: StoredRound) -> bool:
        """Return whether the batches that have lost records had the lines assumed for them."""
        answers: list[bool] = []

        async def verify(name: str) -> None:
            lines = stored.lines[name]
            is_complete = len(lines) == len(stored.batches[name].offsets)
            answers.append(is_complete and await self._produce(name, lines))

        await for_each([name for name, each in stored.batches.items() if not each.is_whole], verify)
        return all(answers)

    async def _skip(self, stored: StoredRound) -> None:
        """Drop the lines of a stored round. If it is the last, append the batches that it lacks.

        Those get the round's key, because another run's may be on their way.
        """
        for name, lines in stored.lines.items():
            if lines and name not in self._counted:
                self._counted.add(name)
                self._count_repeated(name, lines, stored.batches[name].offsets)
        done = [line for lines in stored.lines.values() for line in lines]
        missing = [
            line
            for line in _without(self._next_round(), done)
            if line.partition not in stored.batches
        ]
        if missing and not self._has_tried_to_finish:
            next_key = self._key_after(_without(self._lines, done))
            if await find_receipt(self._client, self._topic, next_key) is None:
                self._has_tried_to_finish = True
                if not await self._append(missing):
                    return  # the round is compared again
                done += missing
        self._remove(done)

    def _count_repeated(self, name: str, lines: Sequence[Line], offsets: range) -> None:
        info = self._partitions[name]
        is_table = is_compacted(info)
        if any(line.partition != name for line in lines):
            self._skipped.compare_whole_topic(self._topic)
            for line in lines:
                self._skipped.add(line.partition, [line.record], 0, is_table=is_table)
        else:
            records = [line.record for line in lines]
            self._skipped.add(name, records, offsets.start, is_table=is_table)
        self.count += len(lines)
        self.repeated += len(lines)
        self._count_more(len(lines), sum(line.size for line in lines))
        if not (is_table and info.records):  # compaction removes only what newer records replace
            self.removed += len(range(offsets.start, info.log_start_offset)[: len(lines)])

    async def _diverge(self, stored: StoredRound) -> None:
        """Choose another key for the round, because another input has had the same beginning.

        Raises CannotResume if that may have been this input, under another route or complete.
        """
        if self._counted:
            raise OtherInput(self._topic)
        for name, batch in stored.batches.items():
            is_table = is_compacted(self._partitions[name])
            if not is_table and self._is_trimmed(name, batch.offsets.start):
                raise CannotResume(
                    f"an earlier import into {self._topic} began with the same lines, and a trim or"
                    " retention has removed records that would show where it ended. Use --again to"
                    " append all records after the existing ones, or a new topic"
                )
        if not (stored.is_matched or self._differs(stored)) and stored.may_lack_others:
            raise OtherInput(self._topic)  # or the same one, cut off in an interrupted round
        single_key = f"{self._key}-{self._end_of_single_batch().idempotency_key}"
        if await find_receipt(self._client, public_name(self._topic), single_key):
            self._key = single_key
        else:
            last = self._lines[stored.compared_count - 1]
            differing = stored.others[0] if stored.others else last
            self._key = _derived_key(self._key, differing.idempotency_key)

    def _end_of_single_batch(self) -> Line:
        """Return the line that ends the first batch of an import into one partition."""
        size = 0
        for line in self._lines[:BATCH_RECORDS]:
            size += line.size
            if size >= BATCH_BYTES:
                break
        return line


class _RoundSize:
    """The records and bytes that lines have for each partition."""

    def __init__(self) -> None:
        self.bytes = Tally[str]()
        self.is_full = False
        self._counts = Tally[str]()
        self._total_bytes = 0

    def add(self, line: Line) -> None:
        name = line.partition
        self._counts[name] += 1
        self.bytes[name] += line.size
        self._total_bytes += line.size
        self.is_full |= (
            self._counts[name] >= BATCH_RECORDS
            or self.bytes[name] >= BATCH_BYTES
            or self._total_bytes >= HELD_BYTES_MAX
        )


def _without(lines: Iterable[Line], others: Iterable[Line]) -> list[Line]:
    keys = {line.idempotency_key for line in others}
    return [line for line in lines if line.idempotency_key not in keys]


def _derived_key(key: str, addition: str) -> str:
    return idempotency_key_of(xxhash.xxh3_128(f"{key} {addition}".encode()))
