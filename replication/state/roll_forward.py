"""Rolling a state forward with the stored batches of a later state, when the log is gone."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from ...common.partitions import topic_of
from ...storage.batches.batch import NO_PRODUCER, Batch
from ...storage.batches.codec import CODEC_KAFKA
from .. import levels
from ..model.epochs import Epochs
from ..model.partitions import partitions_of
from .commands import AddPartitions, AppendBatch, CreateStream, encode_commands
from .handlers.streams import extend_topic
from .idempotency_keys import AppendRecord, body_digest, kafka_digest
from .key_marks import routed_by
from .machine import StateMachine
from .sections import KeyRows

NEW_KEYS_MAX = 20_000
"""Number of decoded keys at which they are moved to their streams' compact tables."""


class RollForward:
    """Appends batches of the state `later` to `machine`, as apply did. Streams are named by their
    ids in `later`.

    Batches must come in the order of stream id and offset. A checkpoint has its keys in that order
    too, so those of `later` are read from its sections in step with the batches.
    """

    def __init__(self, machine: StateMachine, later: StateMachine, keys: Iterable[KeyRows]) -> None:
        self.extended: set[str] = set()
        """Names of the streams that got a batch."""
        self._machine = machine
        self._later = later
        self._later_names = {stream.id: name for name, stream in later.streams.items()}
        self._names = {stream.id: name for name, stream in machine.streams.items()}
        base_index = machine.applied_index
        self._keys = (
            (later.streams[section.stream].id, appended.first_offset, key)
            for section in keys
            for key, appended in section.rows
            if appended.index > base_index
        )
        self._next_key = next(self._keys, None)
        self._new_keys: dict[str, dict[str, AppendRecord]] = {}
        """The idempotency keys of the appended batches that no table has yet, by stream."""
        self._new_key_count = 0
        self._last = (machine.applied_index, machine.applied_term)
        self._rechained: set[int] = set()
        self._created: list[str] = []
        """Names of the topics that were created or got partitions."""

    def append(self, stream_id: int, batch: Batch, *, is_linked: bool) -> None:
        """Append the batch if it continues its stream, so that no gap arises.

        `is_linked`: it may have come through a segment reference, and so has another chain.
        """
        machine = self._machine
        if stream_id not in self._names:
            name = self._later_names[stream_id]
            self._create(name, batch)
            if name not in machine.streams:
                return
            self._names[stream_id] = name
        stream = machine.streams[self._names[stream_id]]
        is_chained = stream_id in self._rechained or stream.chain == batch.chain
        if stream.next_offset != batch.base_offset or not is_chained:
            return
        if is_linked:
            self._rechained.add(stream_id)
        key = self._key_at(stream_id, batch.base_offset)
        machine.writer.batch_number = batch.number
        appended = machine.writer.write(
            stream, _append_command(batch, stream.name, key), batch.index, batch.term
        )
        self.extended.add(stream.name)
        if key is not None:
            self._new_keys.setdefault(stream.name, {})[key] = appended
            self._new_key_count += 1
            if self._new_key_count >= NEW_KEYS_MAX:
                self._remember_keys()
        self._last = max(self._last, (batch.index, batch.term))

    def _key_at(self, stream_id: int, offset: int) -> str | None:
        """Return the idempotency key of the batch at `offset`, and skip the keys before it."""
        key = None
        while self._next_key is not None and self._next_key[:2] <= (stream_id, offset):
            if self._next_key[:2] == (stream_id, offset):
                key = self._next_key[2]
            self._next_key = next(self._keys, None)
        return key

    def _remember_keys(self) -> None:
        log_time = self._machine.log_time
        for name, keys in self._new_keys.items():
            table = self._machine.streams[name].keys
            if any(map(table.look_up, keys)):
                table.merge(keys, log_time)  # this decodes the whole table
            else:
                for key, appended in keys.items():
                    table.remember(key, appended, log_time)
        self._new_keys.clear()
        self._new_key_count = 0

    def finish(self) -> None:
        """Remember the appended batches' keys, and make the newest entry the last applied one."""
        self._remember_keys()
        self._copy_additions()
        self._reset_key_marks()
        self._machine.applied_index, self._machine.applied_term = self._last

    def _reset_key_marks(self) -> None:
        """Have the keys of the extended topics checked again: no guard has seen the new ones."""
        streams, later = self._machine.streams, self._later.streams
        has_marks = self._machine.feature_level >= levels.ONE_LOG
        for topic in {topic_of(name) for name in self.extended} if has_marks else ():
            routed = routed_by(later[topic].config) if topic in later else None
            for name in partitions_of(streams, topic):
                streams[name].reset_key_marks(routed)

    def _copy_additions(self) -> None:
        """Take from `later` which appends precede new partitions; the order here does not tell."""
        machine = self._machine
        if machine.feature_level < levels.ADDED_PARTITIONS:
            return
        for topic in self._created:
            if (addition := self._later.additions.get(topic)) is not None:
                ends = {
                    name: min(end, machine.streams[name].next_offset)
                    for name, end in addition.ends.items()
                }
                machine.additions[topic] = replace(addition, ends=ends)

    def incomplete_streams(self, ends: Mapping[int, int]) -> set[str]:
        """Return the streams that `later` lacks, or that end before their offset in `ends`.

        A stream that is not in `ends` should end where it does in `later`.
        """
        names = {name for number, name in self._names.items() if number not in self._later_names}
        for number, name in self._later_names.items():
            reached = self._machine.streams[name].next_offset if number in self._names else 0
            if reached < ends.get(number, self._later.streams[name].next_offset):
                names.add(name)
        return names

    def _create(self, name: str, batch: Batch) -> None:
        """Create a stream that only `later` has, with all its partitions.

        An older stream of that name is left unchanged and gets no new partitions.
        """
        machine, whole, later = self._machine, topic_of(name), self._later.streams
        names = partitions_of(later, whole)
        new = [each for each in names if each not in machine.streams]
        if whole in new:
            command = CreateStream(whole, later[whole].config, batch.timestamp, len(names))
            machine.apply(batch.index, batch.term, memoryview(encode_commands([command])))
        elif name in new and machine.streams[whole].id == later[whole].id:
            # Without apply's checks: the old partitions already have their later records.
            extend_topic(machine, AddPartitions(whole, len(names), batch.timestamp), batch.term)
        else:
            return
        self._created.append(whole)
        if machine.feature_level >= levels.STREAM_EPOCHS:
            for each in new:  # Kafka's consumers know the records by these epochs
                machine.streams[each].epochs = Epochs(later[each].epochs.forks)


def _append_command(batch: Batch, stream: str, key: str | None) -> AppendBatch:
    """Return the command that made the batch."""
    stamp = (batch.producer_id, batch.producer_epoch, batch.sequence)
    return AppendBatch(
        stream,
        bytes(batch.body),
        batch.count,
        0,
        batch.timestamp,
        batch.max_timestamp,
        None,
        None if batch.producer_id == NO_PRODUCER else stamp,
        key,
        kafka_digest(batch.body) if batch.codec == CODEC_KAFKA else body_digest(batch.unpacked()),
        batch.codec,
    )
