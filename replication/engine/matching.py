"""Matching batches against the conditions of waiting commands, with bounded work on the event loop.

Commands that are queued together form a *group*. A batch is decoded once for the whole group, and
its values are looked up in one table of the values that the group's conditions name. A batch that
expands beyond INLINE_BYTES is matched on a worker thread. The rest is charged to a budget, and when
that is spent the loop handles other events first.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Hashable, Iterable, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from functools import partial
from typing import Final, Protocol, TypeAlias

from ...storage.batches.batch import BODY_BYTES_MAX, Batch
from ...storage.batches.codec import CODEC_KAFKA, decompress
from ...storage.batches.kafka import is_small, stored_kafka_batch
from ...storage.batches.record import StoredRecord, decode_rows
from ...storage.errors import UnpacksTooLarge
from ...storage.filesystem import Buffer
from ...storage.indexes.values import Source, Value
from ..runtime import clock
from ..runtime.runtime import Jobs, WorkerThread
from ..state.commands import AppendBatch

INLINE_BYTES: Final = 32 << 10
"""Largest uncompressed batch that is decoded on the event loop.

The limit is divided by the number of sources (the key, or indexed values) to extract.
"""
BUDGET: Final = 64 << 10
"""Matching work allowed before yielding to the event loop.

One unit is the decoding of one byte, about 1 µs at most.
"""
GROUP_VALUES_MAX: Final = 4096
"""Number of values in a group's conditions above which the next command starts a new group."""
_BATCH_COST: Final = 32
_LOOKUPS_MAX: Final = 1 << 20
"""Largest product of record count and condition values that is matched on the event loop."""
_SEARCHED_BYTES_MAX: Final = 8 << 20
"""Largest product of uncompressed size and condition values for a byte search on the loop."""
_UNASSIGNED_OFFSET: Final = 1 << 63
"""Stand-in for the offset of a record that is not applied yet; it follows all real offsets."""


class Term(Protocol):
    source: Source
    values: frozenset[Value]


class Query(Protocol):
    @property
    def items(self) -> Sequence[Sequence[Term]]:
        """The query in disjunctive normal form: items joined by OR, their terms joined by AND."""

    def may_be_in(self, body: bytes) -> bool:
        """Return False if a batch with this uncompressed body certainly has no match."""


@dataclass(slots=True, eq=False)
class ExcludedRecords:
    """One condition on a stream or topic: no record from offset `start` on matches `query`."""

    query: Query
    start: int
    """The first offset that counts; 0 for a topic, whose guard sees only later records."""
    part_index: int | None = None
    """Number of the append within its transaction; None outside of one."""
    partition: str | None = None
    """Stored name of the partition that the append names, if it names one."""
    value_count: int = field(init=False)

    def __post_init__(self) -> None:
        counts = [len(term.values) for item in self.query.items for term in item]
        self.value_count = sum(counts) or 1


Matches: TypeAlias = Mapping[ExcludedRecords, int | Exception]
"""The conditions that a batch violates, each with the first matching offset, or with the error that
kept it from being checked.
"""


class ConditionTable:
    """A lookup table from values to the conditions that name them, for one `Group` and stream."""

    def __init__(self, conditions: Sequence[ExcludedRecords]) -> None:
        self.conditions = conditions
        self.value_count = sum(each.value_count for each in conditions)
        self.sources: dict[int, tuple[Source, defaultdict[Value, list[ExcludedRecords]]]] = {}
        """Each value source, with the conditions that name each of its values; by `id(source)`."""
        self.results: dict[Hashable, Matches | None] = {}
        """Matches by batch; None while a worker thread computes them."""
        self._match_all = [each for each in conditions if not all(each.query.items)]
        for each in conditions:
            for item in each.query.items:
                for term in item:
                    if id(term.source) not in self.sources:
                        self.sources[id(term.source)] = term.source, defaultdict(list)
                    for value in term.values:
                        self.sources[id(term.source)][1][value].append(each)

    def rules_out(self, body: Buffer) -> bool:
        """Return True if a byte search of an uncompressed body proves that nothing matches."""
        data = bytes(body)
        return not any(each.query.may_be_in(data) for each in self.conditions)

    def match(self, records: Sequence[StoredRecord]) -> tuple[Matches, int]:
        """Return the conditions that `records` violate, and the work done, in condition values."""
        matches: dict[ExcludedRecords, int | Exception] = {}
        candidates = dict.fromkeys(self._match_all)
        offsets: dict[int, defaultdict[Value, set[int]]] = {}
        for key, (source, wanted) in self.sources.items():
            found = offsets[key] = defaultdict(set)
            try:
                for record in records:
                    for value in source.values(record):
                        if value in wanted:
                            found[value].add(record.offset)
            except Exception as error:
                matches |= {each: error for listed in wanted.values() for each in listed}
            for value in found:
                candidates |= dict.fromkeys(wanted[value])
        for each in candidates:
            if (
                each not in matches
                and (first := _first_violation(each, records, offsets)) is not None
            ):
                matches[each] = first
        return matches, sum(each.value_count for each in candidates)

    def match_batch(self, batch: Batch) -> Matches:
        """Return the matches in a batch of any size; on a worker thread."""
        body = batch.unpacked()
        if self.value_count <= batch.count and self.rules_out(body):
            return {}
        return self.match(batch.records(body))[0]

    def fail_all(self, error: Exception) -> Matches:
        return dict.fromkeys(self.conditions, error)


def _first_violation(
    condition: ExcludedRecords,
    records: Sequence[StoredRecord],
    offsets: Mapping[int, Mapping[Value, set[int]]],
) -> int | None:
    """Return the first offset that violates the condition, or None.

    `offsets` has the records' offsets by `id(source)` and value.
    """
    matching: set[int] = set()
    for item in condition.query.items:
        common: set[int] | None = None
        for term in item:
            found = offsets[id(term.source)]
            having = set[int]().union(*(found[value] for value in term.values if value in found))
            common = having if common is None else common & having
        matching.update((record.offset for record in records) if common is None else common)
    return min((offset for offset in matching if offset >= condition.start), default=None)


class Group:
    """The conditions of commands that were queued together, by stream id."""

    def __init__(self) -> None:
        self.conditions: defaultdict[int, list[ExcludedRecords]] = defaultdict(list)
        self.tables: dict[int, ConditionTable] = {}
        self.value_count = 0


class Matcher:
    """Matches batches against append conditions, within a work budget per event loop iteration.

    `matches` returns None if it must be called again later.
    """

    def __init__(self, jobs: Jobs) -> None:
        self._jobs = jobs
        self._open: Group | None = None
        self._budget = BUDGET

    def join(self, conditions: Iterable[tuple[int, Collection[ExcludedRecords]]]) -> Group:
        """Add one command's conditions, by stream id, to a `Group`, and return that group.

        The conditions on all partitions of a topic have the id of the first.
        A new group is started if the current one is full or has begun matching.
        """
        group = self._open
        if group is None or group.tables or group.value_count > GROUP_VALUES_MAX:
            group = self._open = Group()
        for stream_id, listed in conditions:
            group.conditions[stream_id] += listed
            for each in listed:
                group.value_count += each.value_count
        return group

    def close_group(self) -> None:
        """Make the next command start a new `Group`; called when no command is waiting."""
        self._open = None

    def spend(self, work: int) -> bool:
        """Charge `work` to the budget; return False if the budget was already exhausted."""
        if self._budget <= 0:
            return False
        self._budget -= work
        if self._budget <= 0:
            self._jobs.call_at(clock.now(), self._refill)
        return True

    def _refill(self) -> None:
        self._budget = BUDGET

    def matches(
        self, group: Group, stream_id: int, key: Hashable, batch: Batch | AppendBatch
    ) -> Matches | None:
        """Return the conditions of `group` that `batch` violates; None if not known yet.

        `batch` is applied or in flight, and `key` identifies it. `stream_id` is that under which
        the conditions have joined. A large append is not matched before it is applied.
        """
        if not self.spend(1):
            return None
        table = group.tables.get(stream_id)
        if table is None:
            table = group.tables[stream_id] = ConditionTable(group.conditions[stream_id])
            self.spend(4 * table.value_count)
        if key in table.results:
            return table.results[key]
        try:
            matches = self._match_inline(table, batch)
        except Exception as error:
            matches = table.fail_all(error)
        if matches is not None:
            table.results[key] = matches
        elif isinstance(batch, Batch):
            table.results[key] = None
            job = partial(table.match_batch, batch)
            self._jobs.run(WorkerThread.STREAMS, job, partial(_store_result, table, key))
        return matches

    def _match_inline(self, table: ConditionTable, batch: Batch | AppendBatch) -> Matches | None:
        """Match the batch on the event loop; return None if that would take too long."""
        searched = table.value_count * len(batch.body)
        is_few = table.value_count <= 4 * batch.count
        if not batch.codec and is_few and searched <= _SEARCHED_BYTES_MAX:
            self.spend(table.value_count + searched // 256)
            if table.rules_out(batch.body):
                return {}
        sources = len(table.sources) or 1
        bytes_max, lookups = INLINE_BYTES // sources, batch.count * table.value_count
        if max(len(batch.body), 4 * batch.count) > bytes_max or lookups > _LOOKUPS_MAX:
            return None
        if (body := small_body(batch, bytes_max)) is None:
            self.spend(bytes_max // 16)
            return None
        self.spend(_BATCH_COST + sources * len(body) + lookups // 32)
        records = batch.records(body) if isinstance(batch, Batch) else _without_offsets(body)
        matches, evaluated = table.match(records)
        self.spend(4 * evaluated)
        return matches


def small_body(batch: Batch | AppendBatch, bytes_max: int) -> Buffer | None:
    """Return the uncompressed native body; None if the records expand beyond `bytes_max`."""
    if batch.codec == CODEC_KAFKA:  # beyond its limit, `decompress` returns placeholders
        is_fit = is_small(stored_kafka_batch(batch.body), bytes_max)
        return decompress(batch.codec, batch.body, BODY_BYTES_MAX) if is_fit else None
    try:
        return decompress(batch.codec, batch.body, bytes_max)
    except UnpacksTooLarge:
        return None


def _without_offsets(body: Buffer) -> list[StoredRecord]:
    return [
        StoredRecord(offset, 0, key, value, headers or {})
        for offset, (key, value, headers, _) in enumerate(decode_rows(body), _UNASSIGNED_OFFSET)
    ]


def _store_result(table: ConditionTable, key: Hashable, done: Future[Matches]) -> None:
    try:
        table.results[key] = done.result()
    except Exception as error:
        table.results[key] = table.fail_all(error)
