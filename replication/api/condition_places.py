"""The place in a topic's commits from which a condition counts, and the records lost since then."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from contextlib import suppress
from math import inf
from typing import Final
from zlib import crc32

from ...common.partitioners import HASHES, Partitioner, partition_of
from ...common.partitions import number_of, public_name, topic_of
from ...storage.batches.record import StoredRecord
from .. import levels
from ..engine.guards import AppendCondition, undecidable_refusal
from ..errors import BeyondHighWatermark, InvalidRequest, OffsetTrimmed, Refused, unknown_stream
from ..model.partitions import partitions_of
from ..model.types import NoRecord, RecordMark
from ..state.machine import StateMachine
from ..state.settings import has_checked_keys, has_free_keys, partitioner_of
from ..state.stream import Stream
from ..streams.global_order.positions import GlobalPosition
from .reads import Reads
from .topic_trims import TopicTrims

_BEGINNING: Final = GlobalPosition(0)
_BARRIER_S: Final = 5.0


class ConditionPlaces:
    """The reads that relate a condition to all partitions of its topic, on the leader."""

    def __init__(self, reads: Reads) -> None:
        self.reads = reads
        self._trims = TopicTrims(reads)

    # ---- records

    async def locate(
        self, machine: StateMachine, conditions: Sequence[AppendCondition]
    ) -> Sequence[AppendCondition]:
        """Return the conditions, each with a partition in place of its `record`.

        Raises ConditionFailed if such a record is gone; InvalidRequest, UnknownStream.
        """
        located = list(conditions)
        for at, asked in enumerate(conditions):
            if asked.condition.names_place and (refusal := place_refusal(machine, asked)):
                raise refusal
            if asked.condition.record is not None:
                located[at] = asked._replace(condition=await self._locate(machine, asked))
                await self.reads.decoder.pace(0)
        return located

    async def _locate(self, machine: StateMachine, asked: AppendCondition) -> NoRecord:
        condition = asked.condition
        if (home := await self._holder(machine, asked)) is None:
            await self.reads.barrier(timeout_s=_BARRIER_S)  # it may come from a follower ahead
            home = await self._holder(machine, asked)
        if home is None:
            detail = (
                f"the record that was read at offset {condition.after} is no longer in"
                f" {topic_of(asked.stream)}: compaction has replaced it, it was trimmed, or the"
                " stream was recreated or restored. Read the key again"
            )
            raise undecidable_refusal(detail, asked.part_index)
        stream_id = condition.stream_id or home.identity
        return dataclasses.replace(condition, partition=home.name, stream_id=stream_id, record=None)

    async def _holder(self, machine: StateMachine, asked: AppendCondition) -> Stream | None:
        """Return the partition that has a condition's record, if any has it."""
        streams, condition = machine.streams, asked.condition
        if asked.stream not in streams:
            raise unknown_stream(asked.stream)
        names = [condition.partition or asked.stream]
        if condition.partition is None:  # a read by a partition's name does not report it
            names += partitions_of(streams, topic_of(asked.stream))
        for name in dict.fromkeys(names):
            if (stream := streams.get(name)) is None:
                continue
            found = await _record_at(self.reads, stream, condition.after)
            if found is None or found.key != condition.only_key:
                continue
            if RecordMark(found.timestamp, crc32(found.value or b"")) == condition.record:
                return stream
        return None

    # ---- places

    async def place_of(self, condition: NoRecord, home: Stream | None) -> GlobalPosition:
        """Return the position from which a condition counts; an earlier one if that is unknown."""
        offset = condition.after
        if condition.after_index is not None:
            return GlobalPosition(condition.after_index + 1)
        if home is None or offset < 0:
            return _BEGINNING
        row, position = home.segments.row_at(offset), await self.reads.position_of(home, offset)
        with suppress(OffsetTrimmed):
            # A compacted batch gives a removed record the position of a later one.
            is_whole = row is not None and not (row.generation or row.holes)
            if position is not None and (is_whole or await self.reads.record_at(home.name, offset)):
                return position._replace(offset=offset + 1)
        if offset + 1 == home.log_start_offset:
            trims = await self._trims.of(public_name(home.name), [home])
            if trims.partitions[0].log_start_offset == offset + 1:
                return GlobalPosition(trims.partitions[0].through)
        earlier = (each.last_index for each in home.segments if each.end_offset <= offset)
        return GlobalPosition(max(earlier, default=home.first_index))

    # ---- trims and expired tombstones

    async def check_retained(
        self,
        machine: StateMachine,
        key: bytes | None,
        place: GlobalPosition,
        partitions: Sequence[Stream],
        searched: Sequence[Stream],
        home: Stream | None,
    ) -> None:
        """Raise OffsetTrimmed if one of the `searched` partitions has lost records from `place` on.

        For a condition on `key`, only those count that can have the key.
        """
        if not (trimmed := [each for each in searched if each.log_start_offset]):
            return
        topic = partitions[0].name
        name = topic if len(partitions) > 1 else public_name(topic)
        trims = await self._trims.of(name, partitions)
        # If no hash places the keys, a program does: it keeps a key where it has read or put it.
        if key is not None and (trims.partitioners or home is not None):
            counts = _counts_since(place, partitions, has_grown=topic in machine.additions)
            numbers = _numbers_of(key, trims.partitioners, counts)
            trimmed = [each for each in trimmed if number_of(each.name) in numbers]
        lost = dict(zip(partitions, trims.partitions, strict=True))
        for stream in trimmed:
            if await self._trims.lost_after(stream, lost[stream].through, place):
                raise _trimmed_error(stream)

    async def check_not_deleted(
        self,
        condition: NoRecord,
        place: GlobalPosition,
        searched: Sequence[Stream],
        home: Stream,
        part_index: int | None,
    ) -> None:
        """Raise ConditionFailed if a condition's key has no record, and one of the `searched`
        partitions has lost a tombstone from `place` on.
        """
        searches, key = self.reads.searches, condition.only_key
        cleaned = [
            each
            for each in searched
            if each.lost_tombstone is not None and each.lost_tombstone.entry >= place.entry
        ]
        if key is None or not cleaned:
            return
        is_retained = condition.after >= home.log_start_offset
        if is_retained and await searches.last(home, key, condition.after) is not None:
            return
        for stream in cleaned:
            if await searches.last(stream, key, None) is None:
                detail = (
                    f"the key has no record in {public_name(stream.name)}, and may have been"
                    " deleted by a tombstone that has expired: read it again, or use since=-1 to"
                    " create it"
                )
                raise undecidable_refusal(detail, part_index)


async def precedes_other_partitions(
    reads: Reads, partitions: Sequence[Stream], condition: NoRecord
) -> bool:
    """Return whether a condition has the first partition's id, and an offset from the time when
    only that had records, as after a read of a stream that has since become a topic.
    """
    first, *others = partitions
    if condition.stream_id != first.identity:
        return False
    began = min((each.first_index for each in others if each.next_offset), default=None)
    if began is None:
        return True
    if condition.after >= await reads.offset_before(first, GlobalPosition(began)):
        return False
    # The topic's pages have that id too, so the offset may be of the key's record elsewhere.
    if (key := condition.only_key) is not None:
        for stream in others:
            found = await _record_at(reads, stream, condition.after)
            if found is not None and found.key == key:
                return False
    return True


async def _record_at(reads: Reads, stream: Stream, offset: int) -> StoredRecord | None:
    with suppress(OffsetTrimmed, BeyondHighWatermark):
        return await reads.record_at(stream.name, offset, stream.identity)
    return None


def possible_holders(key: bytes, partitions: Sequence[Stream], some: list[Stream]) -> list[Stream]:
    """Return those of `some` partitions that may have a record of the key."""
    config = partitions[0].config
    partitioner = partitioner_of(config)
    if partitioner is None or not has_checked_keys(config, len(partitions)):
        return some
    own = partitions[partition_of(key, len(partitions), partitioner)]
    return [own] if own in some else []


def place_refusal(machine: StateMachine, asked: AppendCondition) -> Refused | None:
    """Return a refusal if a condition that `names_place` cannot do so.

    This must precede any look at its partition, for which the request may have no rights.
    """
    if machine.feature_level < levels.ONE_LOG:
        return InvalidRequest(
            "a condition with a record, a partition or a Raft index needs feature level"
            f" {levels.ONE_LOG}, and the cluster is at level {machine.feature_level}",
            field="if",
            reason="feature_level",
        )
    partition, topic = asked.condition.partition, topic_of(asked.stream)
    if partition is not None and topic_of(partition) != topic:
        detail = f"a condition covers its append's stream: expected {topic}, got {partition}"
        return InvalidRequest(detail, field="if")
    if partition is None or partition == asked.stream or asked.is_bare:
        return None
    named = machine.streams.get(asked.stream)
    if named is not None and has_free_keys(named.config):
        detail = (
            "with partitioner=none, a condition covers only its append's partition: expected"
            f" {public_name(asked.stream)}, got {public_name(partition)}"
        )
        return InvalidRequest(detail, field="if")
    return None


def _counts_since(place: GlobalPosition, partitions: Sequence[Stream], *, has_grown: bool) -> range:
    """Return the numbers of partitions that a topic may have had from `place` on."""
    count = len(partitions)
    if not has_grown:
        return range(count, count + 1)
    used = (at for at, each in enumerate(partitions) if (each.first_index or inf) <= place.entry)
    return range(max(used, default=0) + 1, count + 1)


def _numbers_of(key: bytes, partitioners: Sequence[Partitioner], counts: range) -> set[int]:
    hashes = [HASHES[each](key) for each in partitioners]
    return {each % count for each in hashes for count in counts}


def _trimmed_error(stream: Stream) -> OffsetTrimmed:
    name, start = public_name(stream.name), stream.log_start_offset
    return OffsetTrimmed(
        f"cannot check the condition in {name}: a trim or retention removed its records before"
        f" offset {start}, and some of them may conflict with it. Base the condition on a later"
        " record or query; to check all records, use a stream that is never trimmed",
        stream=name,
        log_start_offset=start,
        high_watermark=stream.next_offset,
    )
