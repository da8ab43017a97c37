"""Apply's handlers for whole streams (create, alter, trim, delete) and their secondary indexes."""

from __future__ import annotations

from ..epochs import Epochs, FirstEpochs, Start
from ..errors import (
    BeyondHighWatermark,
    InvalidRequest,
    Refused,
    StreamExists,
    StreamImmutable,
    TooManyIndexes,
    unknown_index,
    unknown_stream,
)
from ..limits import refusal as limit_refusal
from ..partitions import partition_name, partitions_of, whole_of
from ..types import StreamConfig, StreamInfo
from . import settings as policy
from .commands import (
    AddPartitions,
    AlterStream,
    CreateIndex,
    CreateStream,
    DeleteStream,
    DropIndex,
    TrimStream,
)
from .group_work import GroupWork, jobs_name
from .index_definitions import INDEXES_MAX, IndexDefinition, refusal_to_replace
from .order.removals import Removals
from .recent import Recent
from .stream import Stream, describe


class StreamWork(GroupWork):
    """The streams' names, settings and secondary indexes."""

    def __init__(self, recent: Recent, unwritten_bytes_max: int) -> None:
        super().__init__(recent, unwritten_bytes_max)
        self.cluster_id: str | None = None
        self.next_stream_id = 1
        self.first_epochs = FirstEpochs()
        self.append_bytes_max = policy.APPEND_BYTES
        """Limit of an append or a transaction. It never falls, or a repeat might be refused."""
        self.next_index_id = 1
        self.index_changes = 0
        """Counter that rises whenever a secondary index or a stream comes or goes."""
        self.removals = Removals()

    def _create_stream(
        self, command: CreateStream, index: int, term: int
    ) -> tuple[StreamInfo, bool] | Refused:
        if whole_of(command.name) != command.name:
            return _only_whole(command.name)
        stream = self.streams.get(command.name)
        if stream is not None:
            there = len(partitions_of(self.streams, command.name))
            if stream.config == command.config and command.partitions in (None, there):
                return describe(stream), False
            what = "config" if stream.config != command.config else f"number of partitions, {there}"
            return StreamExists(
                f"stream {command.name} exists with another {what}", stream=command.name
            )
        for number in range(command.partitions or 1):
            self._begin(
                partition_name(command.name, number), command.config, term, command.timestamp
            )
        return describe(self.streams[command.name]), True

    def _begin(self, name: str, config: StreamConfig, term: int, timestamp: int) -> None:
        stream = Stream(self.next_stream_id, name, config, self.cluster_id)
        if self.feature_level >= 6:
            stream.epochs = Epochs((Start(term, self.first_epochs.of(name, timestamp), 0),))
            self._make_room(config)
        self.next_stream_id += 1
        self.streams[name] = stream
        self.created.append(stream)
        self.index_changes += 1

    def _raise_streams(self, timestamp: int) -> None:
        """Give the streams what they lack for feature level 6."""
        for name, stream in self.streams.items():
            self._make_room(stream.config)
            # A new cluster is at level 1 until all its nodes are there. Only at 5 have Kafka's
            # clients committed epochs, which must stay.
            if self.feature_level < 5:
                stream.epochs = Epochs((Start(0, self.first_epochs.of(name, timestamp), 0),))

    def bound_indexes(self, index: int) -> None:
        """Take `index` for the newest Raft index of the segments from below feature level 6."""
        for stream in self.streams.values():
            stream.segments.bound_indexes(index)

    def _make_room(self, config: StreamConfig) -> None:
        self.append_bytes_max = max(self.append_bytes_max, policy.append_bytes(config))

    def _add_partitions(self, command: AddPartitions, index: int, term: int) -> int | Refused:
        """Add partitions, and return their number."""
        names = partitions_of(self.streams, command.name)
        if not names:
            return unknown_stream(command.name)
        if command.partitions < len(names):
            detail = f"stream {command.name} has {len(names)} partitions, and keeps them"
            return InvalidRequest(detail, field="partitions")
        config = self.streams[command.name].config
        for number in range(len(names), command.partitions):
            self._begin(partition_name(command.name, number), config, term, command.timestamp)
        return command.partitions

    def _delete_stream(self, command: DeleteStream, index: int, term: int) -> Refused | None:
        stream = self.streams.get(command.name)
        if stream is None:
            return unknown_stream(command.name)
        if whole_of(command.name) != command.name:
            return _only_whole(command.name)
        if policy.is_immutable(stream.config):
            return StreamImmutable(f"stream {command.name} is immutable: it is never deleted")
        for name in partitions_of(self.streams, command.name):
            stream = self.streams.pop(name)
            if self.feature_level >= 6:
                self.first_epochs.note_deleted(name, stream.epochs.of(term), command.timestamp)
                self.removals.note_deletion(stream, index)
            self.producers.forget_stream(stream.id)
            self.groups.forget_stream(stream.name)
            self._forget_files(stream)
            self.index_changes += 1
            self.changed.add(stream.name)
        return None

    def _trim_stream(self, command: TrimStream, index: int, term: int) -> int | Refused:
        stream = self.streams.get(command.name)
        if stream is None or command.stream_id not in (None, stream.id):
            return unknown_stream(command.name)
        if policy.is_immutable(stream.config) and command.before > stream.log_start_offset:
            return StreamImmutable(f"stream {command.name} is immutable: it keeps its records")
        if command.before > stream.next_offset:
            return BeyondHighWatermark(
                f"offset {command.before} does not exist yet",
                log_start_offset=stream.log_start_offset,
                high_watermark=stream.next_offset,
            )
        if command.before > stream.log_start_offset:
            if self.feature_level >= 6:
                self.removals.note_trim(stream, command.before, index)
            for group in self.groups.note_trim(stream, command.before):
                self.changed.add(jobs_name(group, stream.name))
            stream.log_start_offset = command.before
            self._drop(stream, keeps_newest=self.feature_level < 2)
            self._trim_files(stream)
        return stream.log_start_offset

    def _alter_stream(self, command: AlterStream, index: int, term: int) -> StreamInfo | Refused:
        stream = self.streams.get(command.name)
        if stream is None:
            return unknown_stream(command.name)
        if whole_of(command.name) != command.name:
            return _only_whole(command.name)
        kept = policy.forbidden_change(stream.config, command.changes)
        if kept is not None:
            detail = f"stream {command.name} is immutable: {kept} stays"
            return StreamImmutable(detail, field=f"config.{kept}")
        wrong = policy.contradiction({**stream.config, **command.changes})
        if wrong is not None:
            return InvalidRequest(f"{wrong[0]}: {wrong[1]}", field=f"config.{wrong[0]}")
        for name in partitions_of(self.streams, command.name):
            self.streams[name].alter(
                command.changes, self.log_time, remembers=self.feature_level >= 6
            )
        if self.feature_level >= 6:
            self._make_room(stream.config)
        return describe(stream)

    def _create_index(
        self, command: CreateIndex, index: int, term: int
    ) -> tuple[IndexDefinition, bool] | Refused:
        """Define a secondary index; return it, and whether there was none of that name."""
        stream = self.streams.get(command.stream)
        if stream is None:
            return unknown_stream(command.stream)
        known = stream.indexes.get(command.name)
        if known is not None and (known.kind, known.on) == (command.kind, command.on):
            return known, False
        if self.feature_level >= 6 and not command.replaces:
            refusal = refusal_to_replace(command.stream, command.name, known, command.on)
            if refusal is not None:
                return refusal
        if known is None and len(stream.indexes) >= INDEXES_MAX:
            refused = limit_refusal(
                "indexes", self.feature_level, {"stream": command.stream}, kind=TooManyIndexes
            )
            refused.facts["field"] = "index"
            return refused
        definition = IndexDefinition(self.next_index_id, command.kind, command.on)
        self.next_index_id += 1
        stream.indexes[command.name] = definition
        self.index_changes += 1
        return definition, known is None

    def _drop_index(self, command: DropIndex, index: int, term: int) -> Refused | None:
        stream = self.streams.get(command.stream)
        if stream is None:
            return unknown_stream(command.stream)
        if stream.indexes.pop(command.name, None) is None:
            return unknown_index(command.stream, command.name)
        self.index_changes += 1
        return None


def _only_whole(name: str) -> InvalidRequest:
    detail = f"{name}: partitions are made, altered and deleted with their stream, {whole_of(name)}"
    return InvalidRequest(detail, field="stream")
