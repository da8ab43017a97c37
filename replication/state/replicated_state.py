"""The replicated state: streams, producers, idempotency keys, groups and tokens."""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache

from msgspec import msgpack

from ...common.partitions import is_global_order, topic_of
from .. import levels
from ..errors import Refused
from ..model.epochs import FirstEpochs
from ..model.partitions import is_topic
from ..raft.members import Config
from . import settings as policy
from .added_partitions import Addition, whole_topic_groups
from .batch_cache import BatchCache
from .batch_writer import BatchWriter
from .commands import Command, DeleteStream, Transact, TrimStream
from .compacted_run import CompactedRun
from .disk_backlog import DiskBacklog
from .global_order.positions import order_as_stream
from .global_order.removals import Removals
from .groups import GroupTable
from .jobs import jobs_wake_key
from .jobs.letter_marks import LetterMarks
from .kafka.group_metadata import GroupMetadataTable
from .kafka.open_transactions import OpenTransactionTable
from .packed_keys import SizeTotal
from .producers import ProducerTable
from .restores import RestoreTable
from .staging import StagingStreams
from .stream import Stream
from .tokens import TokenTable
from .transactions import DryRun, TransactionTable

SHARED_CONFIGS_MAX = 256


class ReplicatedState:
    """All tables of the replicated state, and the operations that span several of them.

    Nodes that have applied the same entries have the same state. Only `backlog`, `cache`, `changed`
    and `deleted` are local to a node, and no handler's result depends on them.
    """

    def __init__(self, cache: BatchCache, unwritten_bytes_max: int) -> None:
        self.cache = cache
        self.backlog = DiskBacklog(cache, unwritten_bytes_max)
        self.ready = self.backlog.has_room
        """Raft calls this before each entry, and applies none while it returns False."""
        self.streams: dict[str, Stream] = {}
        self.staging: StagingStreams = StagingStreams(self)
        self.staging_streams = self.staging.by_id
        self.writer: BatchWriter = BatchWriter(self, self.staging.flag_unused)
        self._shared_config = lru_cache(SHARED_CONFIGS_MAX)(msgpack.decode)
        """Returns one dict for equal encoded settings, which saves a kilobyte per stream."""
        self.key_total = SizeTotal()
        """Counted memory of all streams' idempotency keys; no handler's result depends on it."""
        self.feature_level = levels.FIRST_LEVEL
        """The cluster's feature level, which limits what is applied and proposed (`levels.py`)."""
        self.log_time = 0
        """Log time in ms, set by `Tick`; at feature level 1, the largest timestamp applied."""
        self.groups = GroupTable()
        self.groups.jobs.on_release = self.wake_workers
        self.group_metadata = GroupMetadataTable()
        self.letter_marks: dict[str, LetterMarks] = {}
        """The marks of each stream that is known to hold dead letters, by its name."""
        self.additions: dict[str, Addition] = {}
        """The latest addition of partitions to each topic, from feature level 10 on."""
        self.producers = ProducerTable()
        self.changed: set[str] = set()
        """Names of streams and job queues (`jobs_wake_key`) changed since readers were woken."""
        self.deleted: set[str] = set()
        """Names of the streams deleted since `StreamChanges` took them, even if they are back."""
        self.cluster_id: str | None = None
        self.abandoned: list[str] = []
        """Ids of the clusters whose fence was lifted."""
        self.next_stream_id = 1
        self.first_epochs = FirstEpochs()
        self.append_bytes_max = policy.APPEND_BYTES
        """Size limit of an append or a transaction. It never decreases, so retries still fit."""
        self.next_index_id = 1
        self.index_changes = 0
        """Counter that increases when a secondary index is created, or it or a stream removed."""
        self.deleted_rows = 0
        """Weight of the streams that this process has deleted, in rows of a segment table.

        It tells caches when to look for deleted streams. No handler's result depends on it.
        """
        self.removals = Removals()
        self.open_transactions = OpenTransactionTable(
            self.streams,
            self.producers,
            self.group_metadata,
            self.staging.write,
            self.staging.flag_unused,
        )
        # Without its receipts, a transaction could get a retried batch twice.
        self.producers.on_receipts_lost = self.open_transactions.drop_for_producer
        self.producers.open_ids = self.open_transactions.by_producer.keys()
        self.restores = RestoreTable(self.key_total, self.staging.flag_unused)
        self.applied_index = 0
        self.applied_term = 0
        self.members: Config | None = None
        """The members as of the applied index; None until the log has a membership entry."""
        self.members_index = 0
        self.transactions = TransactionTable()
        self.generated_transactions = TransactionTable()
        """The transactions whose keys a client generated, from feature level 9 on."""
        self.transaction_tables = self.transactions, self.generated_transactions
        self.tokens = TokenTable()
        self.before_removal: Callable[[Stream, TrimStream | DeleteStream], None] | None = None
        """An observer of each trim or deletion that is about to take effect."""

    def wake_workers(self, group: str, stream: str) -> None:
        """Make a queue's due jobs available, and wake its waiting workers if that concerns them."""
        if (queue := self.groups.jobs.find(group, stream)) is not None:
            queue.free_due_jobs(self.groups.time_ms)
            if queue.has_changes():
                self.changed.add(jobs_wake_key(group, stream))

    def orders_jobs(self, stream: Stream) -> bool:
        """Return whether `stream` is a partition whose jobs wait for their keys' jobs in others."""
        return (
            self.feature_level >= levels.ONE_LOG
            and is_topic(self.streams, topic_of(stream.name))
            and not policy.has_free_keys(stream.config)
        )

    def fork(self, index: int, term: int, timestamp: int) -> None:
        """Record a restore, a forced recovery or a lifted fence: clients may know another history.

        Open Kafka transactions, group metadata and pending restores of streams are dropped, and
        leader epochs advance. `index` is the Raft index that is applied next.
        """
        if self.feature_level < levels.STREAM_EPOCHS:
            return
        self.producers.fork(index)
        self.open_transactions.drop_all()
        self.restores.drop_all()
        # Kafka consumers then rejoin, and so return to the offsets committed in this data.
        for group in list(self.group_metadata.by_group):
            self.group_metadata.forget(group)
        for name, stream in self.streams.items():
            epoch = self.first_epochs.of(name, timestamp)
            stream.epochs = stream.epochs.after_fork(term, epoch, stream.next_offset)

    @property
    def has_base_level(self) -> bool:
        """False in a new cluster, and with an old release's data, until a leader has raised it."""
        return self.feature_level >= levels.BASE_LEVEL

    def is_current_in(self, term: int) -> bool:
        """Return whether the leader of `term` may act on this state.

        That needs all entries of earlier terms, and the base level.
        """
        return self.applied_term == term and self.has_base_level

    def set_feature_level(self, level: int) -> None:
        self.feature_level = self.groups.feature_level = self.producers.feature_level = level

    def load_stream(self, stream: Stream, *, is_staging: bool) -> None:
        if is_staging:
            self.staging_streams[stream.id] = stream
        else:
            self.streams[stream.name] = stream
            stream.config = self._shared_config(msgpack.encode(stream.config))
            stream.keys.count_in(self.key_total)

    def with_staging_streams(self) -> list[Stream]:
        """Return everything that has files: the streams, then the staging streams."""
        return [*self.streams.values(), *self.staging_streams.values()]

    def position_stream(self, name: str) -> Stream | None:
        """Return the stream named in a group's position; for the global order, a pseudo-stream."""
        if is_global_order(name) and self.feature_level >= levels.GLOBAL_ORDER:
            return order_as_stream(name, self.applied_index, self.cluster_id)
        return self.streams.get(name)

    def lease_time(self, command: Command) -> int:
        """Return the time to which `command` advances the lease clock.

        That is log time, or the command's timestamp at feature level 1.
        """
        return command.timestamp if self.feature_level < levels.LOG_TIME else self.log_time

    def groups_of_topic(self, partitions: list[Stream]) -> list[str]:
        """Return the groups that get a position in each new partition of a topic."""
        return whole_topic_groups(partitions, self.groups, self.group_metadata, self.log_time)

    def refusal_of_transaction(self, command: Transact, term: int) -> Refused | None:
        """Return the refusal that the transaction would get now; nothing is changed."""
        dry_run = DryRun(self.streams, self.producers, self.groups, self.position_stream)
        return dry_run.refusal_of(command, term)

    def mark_compacted(self, stream_id: int, done: Callable[[CompactedRun], bool]) -> None:
        """Record that the compaction runs selected by `done` are applied to a stream's files.

        Those runs no longer block trims of the files, or the removal of staging streams.
        """
        self.backlog.remove_finished_runs(stream_id, done)
        for stream in self.streams.values():
            if stream.id == stream_id:
                self.backlog.trim(stream)
        self.staging.drop_unused()

    def fill_missing_indexes(self, index: int) -> None:
        """Use `index` as the newest Raft index of segments written below feature level 6."""
        for stream in self.streams.values():
            stream.segments.fill_missing_indexes(index)
