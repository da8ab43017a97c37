"""Appending records from lines of JSON, without repeating those of an earlier import."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial

import click
import msgspec
import xxhash

from cute_logger.client.async_client import AsyncClient
from cute_logger.client.internal import key_route, treat_trace_headers_as_data
from cute_logger.client.record import Record
from cute_logger.common.partitions import number_at_end
from cute_logger.replication.model.partitions import COPY_RECIPE
from cute_logger.storage.spooled_merge import SpooledMerge

from ...copying import HELD_BYTES_MAX, BufferedKeys, ConcurrentAppends
from ..shared.changes import print_note
from ..shared.output import Counter
from ..shared.storage_errors import report_errors
from .exported_lines import parse_record
from .key_hashes import SAMPLED_RECORDS, InputHashCheck, KeptPartitionsCheck
from .key_order import KeyOrderCheck, KeysOutOfOrder
from .placement import EmptyTopic, Placement
from .rounds import Rounds
from .skipped_keys import SkippedKeys
from .stored_round import Line
from .targets import (
    BATCH_BYTES,
    RESTART_ADVICE,
    CannotResume,
    EmptyTarget,
    PlacedOtherwise,
    Target,
    find_receipt,
    idempotency_key_of,
)

_BY_KEY_ADVICE = (
    "To send each key to its partition, import into an empty stream with --by-key. These records"
    " stay where they are"
)
_RESUME_ADVICE = "to resume, run the import again with the same, complete input"
_ORDERED_SOURCES_MAX = 100_000
"""Maximum number of the input's partitions whose first line is compared with earlier imports."""
_AFTER_NAMED_LINES = "-routed"
"""Suffix of the rounds' idempotency keys if a line has named a partition by the first round."""


class ImportRun:
    """One run of `cute import`. Each key's records are stored in the input's order.

    While lines go to the partitions that they name, each partition has a `Target`. From the first
    line on whose key may choose another, the rest is appended in `Rounds`.
    """

    def __init__(
        self,
        client: AsyncClient,
        stream: str,
        count_more: Counter,
        *,
        is_again: bool | None = None,
        by_key: EmptyTopic | None = None,
        checks_order: bool = True,
    ) -> None:
        """With `is_again`, start over if an earlier import's first record has been removed.

        If it is None, do so only in an empty stream. With `by_key`, keys choose the partitions, and
        no earlier import is resumed. With `checks_order`, a key's older record must not follow a
        newer one.
        """
        self._is_again = is_again
        self._by_key = by_key
        self._client = client
        treat_trace_headers_as_data(client)  # in a file they tell records apart
        self._stream = stream
        self._count_more = count_more
        self._targets: dict[str, Target] = {}
        self.placement = Placement(client, stream)
        self._rounds: Rounds | None = None
        self._lines = xxhash.xxh3_128()
        """A digest of all lines that have been buffered."""
        self._has_buffered = False
        self._begun: set[int] = set()
        """Numbers of the input's partitions whose first line was seen."""
        self._checked_sources: set[int | None] = set()
        """Numbers of those whose first line was compared with earlier imports; None is for lines
        that name none. It is reset when the rounds begin.
        """
        self._keyed_kinds: set[bool] = set()
        """For the keyed lines that could have begun the rounds, whether they name a partition."""
        self._source_count = 0
        """Lower bound of the source stream's partition count, inferred from the lines read so far.
        """
        self._held_bytes = 0
        self._buffered_keys = BufferedKeys[str]()
        self._sender = ConcurrentAppends()
        self._key_order = KeyOrderCheck(is_by_key=by_key is not None) if checks_order else None
        self._skipped = SkippedKeys(client)
        self._fixes_route = by_key is not None and not by_key.has_own_hash
        """True until an import by key has told the topic that keys are routed."""
        self._hashes: InputHashCheck | KeptPartitionsCheck | None = None
        if by_key is not None and by_key.is_undecided:
            self._hashes = InputHashCheck(stream)
        self._waiting: SpooledMerge[None] | None = None
        """The records that may not be sent yet, because `_hashes` can still refuse the input."""
        self._resources = ExitStack()
        self.changed_count = 0
        """Count of keys whose record was skipped, although the stream has changed them since."""
        self.restored_count = 0
        """Count of such keys whose record was appended again instead."""
        self.present_count = 0
        """Count of lost records that were not added, because the stream has them again."""
        self.trimmed_count = 0
        """Count of the `present_count` records that a trim or retention has removed since."""
        self.create_target: Callable[[str, Counter], Target] | None = None
        """The maker of a partition's target, if its appends need conditions."""
        self.outdated_count = 0
        """Count of lost records that were not added, because their keys have newer writes."""
        self.has_several_sources = False
        """Whether the input has records of more than one partition, as a topic's export does."""

    @property
    def _senders(self) -> list[Target | Rounds]:
        return [*self._targets.values(), *filter(None, [self._rounds])]

    @property
    def count(self) -> int:
        """Count of records that this or an earlier import appended."""
        return self.present_count + sum(each.count for each in self._senders)

    @property
    def duplicate_count(self) -> int:
        """Count of records that an earlier import appended, and that the stream still has."""
        repeated = sum(each.repeated for each in self._senders)
        return self.present_count + repeated - self.removed - self.restored_count

    @property
    def removed(self) -> int:
        """Count of records that an earlier import appended, and that were removed since."""
        return self.trimmed_count + sum(each.removed for each in self._senders)

    @contextmanager
    def report_on_failure(self) -> Iterator[None]:
        """Enclose the import; report how many records were imported if it ends early."""
        try:
            with closing(self._skipped), self._resources:
                yield
        except CannotResume:
            raise
        except KeysOutOfOrder:
            if self.count:
                print_note(f"{self.count} records were imported before this error")
            raise
        except BaseException:
            if self.count:
                advice = _RESUME_ADVICE if self._by_key is None else RESTART_ADVICE
                click.echo(f"cute: at least {self.count} records were imported; {advice}", err=True)
            raise
        if 0 < self._source_count < len(self.placement.partitions):
            self._print_counts(
                f"the input has records for the first {self._source_count} only. If its source had"
                " fewer partitions, Kafka clients will map some keys to other partitions"
            )

    @property
    def has_begun(self) -> bool:
        return bool(self._senders) or self._waiting is not None

    async def add(self, line: bytes) -> None:
        """Buffer a line's record until `send` or a full batch. Raises InvalidRecord."""
        record, normalized, source = parse_record(line, keeps_index=True)
        await self.add_record(record, normalized, source, len(line))

    async def add_record(self, record: Record, said: bytes, source: str | None, size: int) -> None:
        """Buffer a record of `size` bytes from the partition `source`; `said` identifies it."""
        if self._by_key is not None:
            name = self._by_key.partition_for(record.key, source)
        else:
            if source is not None:
                await self._begin_source(source, said)
                if not self._has_buffered and self._hashes is None:
                    await self._check_kept_partitions(record, said, source)
            name = await self.placement.partition_for(record.key, source)
        if self._key_order is not None:
            self._key_order.examine(record, source, name, is_compacted=self.placement.is_compacted)
        if self._hashes is not None and source is not None:
            self._hashes.examine(record.key, number_at_end(source))
        # An input without partitions shows no hash, so it would wait in vain.
        if self._hashes is not None and (source is not None or self._waiting is not None):
            if self._hashes.is_open:
                self._add_waiting(record, said, source, name, size)
                return
            await self._release_waiting()
        await self._buffer(record, said, source, name, size)

    async def _check_kept_partitions(self, record: Record, said: bytes, source: str) -> None:
        """Begin the check of a compacted topic's keys at the first line, unless that is resumed."""
        placement = self.placement
        if not placement.may_split_keys or await self._was_imported(record, said, source):
            return
        newest = []
        if any(each.records for each in placement.partitions):
            newest = await self._client.read(
                self._stream, order="desc", limit=SAMPLED_RECORDS, max_bytes=BATCH_BYTES
            )
        self._hashes = KeptPartitionsCheck(
            self._stream, len(placement.partitions), newest, is_own=placement.returns_lost
        )

    def _add_waiting(
        self, record: Record, said: bytes, source: str | None, name: str, size: int
    ) -> None:
        """Keep a record in a temporary file: a dump can have its whole first partition first."""
        if self._waiting is None:
            self._waiting = self._resources.enter_context(SpooledMerge[None]())
        offset = None if record.offset is None else 0  # it only marks the record as a copy
        fields = record.value, record.key, record.timestamp, offset, record.header_list
        with report_errors():
            encoded = msgspec.msgpack.encode((fields, said, source, name, size))
            self._waiting.add(None, (0, 0), encoded)

    async def _release_waiting(self) -> None:
        """Buffer the records that have waited for the check of the input's keys."""
        waiting, self._waiting = self._waiting, None
        if waiting is None:
            return
        with waiting, report_errors():
            for _, _, encoded in waiting.items():
                (value, key, timestamp, offset, pairs), *rest = msgspec.msgpack.decode(encoded)
                record = Record(value, key, None, timestamp, offset, [*map(tuple, pairs)])
                await self._buffer(record, *rest)

    async def _buffer(
        self, record: Record, said: bytes, source: str | None, name: str, size: int
    ) -> None:
        """Buffer a record for the partition `name`, and send the full buffers."""
        self._lines.update(said)
        self._has_buffered = True
        if self._by_key is None and self.create_target is None:
            await self._choose_sender(record, said, source, name)
        elif self._fixes_route and record.key is not None:
            self._fixes_route = False
            await key_route(self._client, self._stream)
        if self._rounds is None:
            await self._add_to_target(record, said, name, size)
        else:
            self._rounds.add(Line(record, name, idempotency_key_of(self._lines), size))
            await self._rounds.send_full()

    async def _choose_sender(
        self, record: Record, said: bytes, source: str | None, name: str
    ) -> None:
        """Begin the rounds if it is time. Raises PlacedOtherwise before a line is stored twice."""
        number = None if source is None else number_at_end(source)
        if self._rounds is None and self._may_begin_rounds(record, source):
            await self._begin_rounds(record, said, source)
        if self._rounds is None and name != self.placement.named_by(source):
            raise PlacedOtherwise(self._stream)
        if number in self._checked_sources or len(self._checked_sources) >= _ORDERED_SOURCES_MAX:
            return
        self._checked_sources.add(number)
        if self._rounds is not None:
            is_elsewhere = await self._was_imported(record, said, source)
        else:
            is_elsewhere = number is not None and await self._precedes_growth(record, said, number)
        if is_elsewhere:
            raise PlacedOtherwise(self._stream)

    def _may_begin_rounds(self, record: Record, source: str | None) -> bool:
        """Return whether this is the first line of its kind whose key can choose a partition."""
        if (source is not None) in self._keyed_kinds:
            return False
        if source is not None:
            return record.key is not None and len(self.placement.partitions) > 1
        return self.placement.is_topic and (record.key is not None or not self._checked_sources)

    async def _begin_rounds(self, record: Record, said: bytes, source: str | None) -> None:
        """Begin the rounds with this line, unless an earlier import had it in a `Target`.

        They also begin if they did in an earlier import, under other settings of the topic.
        """
        self._keyed_kinds.add(source is not None)
        placement, suffix = self.placement, _AFTER_NAMED_LINES
        if source is None and self._checked_sources <= {None}:
            suffix = self._target(placement.named_by(None)).suffix
        if source is not None and not placement.routes_named_keys:
            key = idempotency_key_of(self._lines) + suffix
            is_used = any(each.records for each in placement.partitions)
            if not (is_used and await find_receipt(self._client, self._stream, key)):
                return
        is_found_by_rounds = source is None and not self._checked_sources
        if not is_found_by_rounds and await self._was_imported(record, said, source):
            return
        await self._send_targets(is_last=True)
        self._checked_sources = {None if source is None else number_at_end(source)}
        self._rounds = Rounds(
            self._client, self._stream, self._count_more, self._is_again, self._skipped, suffix
        )

    async def _was_imported(self, record: Record, said: bytes, source: str | None) -> bool:
        """Return whether an earlier import had this line next in the partition that it names."""
        if source is not None and not self.placement.numbered(number_at_end(source)).records:
            return False
        return await self._target(self.placement.named_by(source)).continues_with(record, said)

    async def _precedes_growth(self, record: Record, said: bytes, number: int) -> bool:
        """Return whether an earlier import has sent this line, the first of the input's partition
        `number`, to another partition, because the topic had fewer.
        """
        partitions, own = self.placement.partitions, self.placement.numbered(number)
        if self.placement.is_compacted:  # it cannot grow while it has records
            return False
        former = [partitions[at] for at in {number % n for n in range(1, len(partitions))}]
        targets = [
            self._targets[each.name]
            for each in former
            if each is not own and each.records and each.name in self._targets
        ]
        targets = [each for each in targets if each.may_be_resuming]
        if not targets or await self._target(own.name).continues_with(record, said):
            return False
        for target in targets:
            if await target.continues_with(record, said):
                return True
        return False

    async def _add_to_target(self, record: Record, said: bytes, name: str, size: int) -> None:
        if holder := self._buffered_keys.other_holder(record.key, name):
            remembered = int(self.placement.partitions[0].config["dedupe.max.entries"])
            self._targets[holder].count_cut(remembered)
            await self._send_partition(holder)
            self._buffered_keys.release(holder)  # records that still wait are stored, or refused
        target = self._target(name)
        if size >= BATCH_BYTES:  # with others it might exceed the limit of a batch
            await self._send_partition(name, is_last=True)
        target.add(record, said, size)
        self._buffered_keys.add(record.key, name)
        self._held_bytes += size
        if target.is_full:
            await self._send_partition(name)
        if self._held_bytes >= HELD_BYTES_MAX:
            await self._send_targets()

    async def announce(self, source: str, said: bytes) -> None:
        """Take the first record of the partition `source` ahead of time, in the input's order.

        Raises CannotResume, which may otherwise come after other partitions' records were appended.
        """
        if self._by_key is None:
            await self._begin_source(source, said)

    async def send(self, *, is_last: bool = False) -> None:
        """Append the buffered records of all partitions. `is_last` is for the input's end.

        Nothing is sent while the check of the input's keys is open.
        """
        if is_last and self._hashes is not None:
            self._hashes.finish()
            await self._release_waiting()
        if self._waiting is not None:
            return
        if self._rounds is not None:
            await self._rounds.send(is_last=is_last)
        else:
            await self._send_targets(is_last=is_last)

    async def _send_targets(self, *, is_last: bool = False) -> None:
        sizes = {name: target.size for name, target in self._targets.items() if target.size}
        if self._by_key is None:
            for name in sizes:
                await self._send_partition(name, is_last=is_last)
        else:
            await self._sender.send(
                (size, partial(self._send_partition, name)) for name, size in sizes.items()
            )

    async def check_skipped_keys(self) -> None:
        """Compare the skipped records' keys with a compacted stream, after the last `send`.

        With `is_again`, append the input's last record of each key that has changed since.
        """
        self.changed_count = await self._skipped.count_changed()
        if self._is_again:
            await self._skipped.restore_changed()
            self.restored_count, self.changed_count = self.changed_count, 0

    async def _send_partition(self, name: str, *, is_last: bool = False) -> None:
        target = self._targets[name]
        size = target.size
        await target.send(is_last=is_last)
        self._held_bytes -= size - target.size
        if not target.size:
            self._buffered_keys.release(name)

    def _target(self, name: str) -> Target:
        if name not in self._targets:
            self._targets[name] = self._new_target(name)
        return self._targets[name]

    def _new_target(self, name: str) -> Target:
        if self._by_key is None and self.create_target is not None:
            return self.create_target(name, self._count_more)
        if self._by_key is None:
            return Target(self._client, name, self._count_more, self._is_again, self._skipped)
        return EmptyTarget(
            self._client, self._by_key.partitions[name], self._count_more, self._skipped
        )

    async def _begin_source(self, source: str, said: bytes) -> None:
        """Note the line `said` if it is the first from its partition `source`, such as clicks@2."""
        number = number_at_end(source)
        if number in self._begun:
            return
        await self.placement.describe()
        partition = self.placement.numbered(number)
        if len(self._begun) < _ORDERED_SOURCES_MAX:
            self._begun.add(number)
            if self._rounds is None:
                await self._target(partition.name).begin_source(number, said, partition)
        self._count_source(number, partition.name)

    def _count_source(self, number: int, name: str) -> None:
        """Note that the input has the partition `number`, whose records go to `name`."""
        count = len(self.placement.partitions)
        if number >= count >= self._source_count:
            rule = "all others" if count == 1 else f"partition N to N modulo {count}"
            self._print_counts(
                f"the input has more: its partition {number} goes to {name}, and likewise {rule}."
                " To keep them apart, import into a stream created with `cute stream create NAME"
                " --partitions N`"
            )
        if self._source_count not in (0, number + 1):
            self.has_several_sources = True
        self._source_count = max(self._source_count, number + 1)

    def _print_counts(self, text: str) -> None:
        if self.placement.routes_named_keys:
            return
        count = len(self.placement.partitions)
        has = "one partition" if count == 1 else f"{count} partitions"
        advice = f". {_BY_KEY_ADVICE} ({COPY_RECIPE})" if count > 1 else ""
        click.echo(f"cute: {self._stream} has {has}, and {text}{advice}", err=True)
