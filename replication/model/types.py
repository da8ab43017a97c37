"""Values passed between the front end and the replication layer."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple, TypeGuard

import msgspec

from ...common.partitioners import Partitioner
from ...storage.batches.batch import Batch
from ...storage.batches.codec import CODEC_NONE
from ...storage.indexes.values import TermType
from ...storage.numbers import Number
from .open_jobs import JobCounts

StreamConfig = Mapping[str, int | str | bool]
"""A stream's settings by their public names (`retention.ms` …), with defaults filled in."""


class ProducerStamp(msgspec.Struct, frozen=True):
    """The identity of a producer's batch, by which it is appended at most once."""

    id: int
    epoch: int
    sequence: int
    """Number of the batch among those that this producer sent to this stream, from 0."""


class RequestedTerm(msgspec.Struct, frozen=True):
    """A query term as the client sent it: a secondary index has one of these values."""

    index: str | None
    """Name of the secondary index; None for the key."""
    values: Sequence[tuple[bytes, TermType]]


AskedItems = Sequence[Sequence[RequestedTerm]]
"""A query: a record matches if it meets all terms of any item."""


class RecordMark(NamedTuple):
    """The fields that tell a record from another at its offset, as in a recreated stream."""

    timestamp: int
    value_crc32: int
    """CRC-32 of the value; 0 for a tombstone."""


@dataclass(frozen=True, slots=True)
class NoRecord:
    """A condition: no record after a place in the order of the commits matches a query."""

    items: AskedItems
    after: int
    """Only records after this offset count; -1 covers the whole stream."""
    stream_id: str | None = None
    """The id that the stream must have; None for any.

    If `items` is empty, only the id is checked.
    """
    partition: str | None = None
    """Stored name of the partition to which `after` belongs; None for the append's own."""
    after_index: int | None = None
    """A Raft index instead of `after`: only the records of later entries count."""
    record: RecordMark | None = None
    """The record of the key that must be at `after`. It also shows the partition."""

    @property
    def needs_partition(self) -> bool:
        """True if it has an offset of the append's partition, which a topic's name does not say."""
        return self.after >= 0 and self.partition is None and self.record is None

    @property
    def names_place(self) -> bool:
        """True if it says by itself from where in a topic's commits it counts."""
        return self.partition is not None or self.after_index is not None or self.record is not None

    @property
    def only_key(self) -> bytes | None:
        """The key, if the query asks for one key and nothing else, as `unchanged` does."""
        match self.items:
            case [[RequestedTerm(index=None, values=[(key, _)])]]:
                return key
        return None

    @classmethod
    def with_value(cls, value: bytes, after: int, index: str | None = None) -> NoRecord:
        """Return the condition that no record after offset `after` has `value`.

        The value is looked up in the secondary index `index`, or in the key if `index` is None.
        """
        return cls([[RequestedTerm(index, [(value, "auto")])]], after)


class Routing(NamedTuple):
    """How the keys of appends by a bare name map to partitions."""

    partitions: int
    partitioner: Partitioner | None
    is_ready: bool
    """False until the partitioner is set, and the keys of a compacted topic are checked."""


TO_FIRST: Final = Routing(-1, None, is_ready=True)
"""Marks an append that stays in the first partition, but whose conditions may cover the topic."""
UNROUTED: Final = Routing(1, None, is_ready=True)
"""The routing of a stream with one partition."""


def is_routed[R: Routing | str](routing: R | None) -> TypeGuard[R]:
    """Return whether the partition of an append with this routing or route depends on its topic."""
    return routing is not None and routing != TO_FIRST


class Append(msgspec.Struct, frozen=True):
    """One atomic batch to be appended to a stream."""

    stream: str
    body: bytes
    """Records as `storage.batches.record` packs them, then compressed as `codec` says."""
    count: int
    record_bytes_max: int
    """Size of the largest record, for the stream's `max.message.bytes`; from Kafka, the batch's."""
    max_timestamp: int | None = None
    """Largest timestamp a record carries, ms since the epoch; None if no record carries one."""
    if_offset: int | None = None
    conditions: tuple[NoRecord, ...] = ()
    producer: ProducerStamp | None = None
    idempotency_key: str | None = None
    codec: int = CODEC_NONE
    digest: bytes | None = None
    """Digest for duplicate detection: `body_digest` of the uncompressed body, or `kafka_digest`.

    None if `body` is uncompressed, so that the digest can be computed from it.
    """
    keyless: int = 0
    """Number of records without a key: a compacted stream refuses a batch that has any."""
    routing: Routing | None = None
    """The routing that chose `stream`; None if the client named the partition itself.

    The append is refused if its topic has another one by then. Its conditions cover the topic.
    """
    route_id: str | None = None
    """Id of the route by which the client has chosen `stream`, which its topic must still have."""


class Receipt(msgspec.Struct, frozen=True, gc=False):
    """The acknowledgement of an appended batch; its offsets never change."""

    stream: str
    first_offset: int
    """Offset of the batch's first record."""
    last_offset: int
    """Offset of the batch's last record."""
    count: int
    """Number of records in the batch."""
    timestamp: int
    """Append time by the leader's clock, ms since the epoch."""
    term: int
    index: int
    duplicate: bool
    id: str | None
    """Id of the stream; null for a duplicate of a transaction that an older build applied."""
    durability: str = "quorum"
    """`quorum`: the batch is on the disks of a majority."""


@dataclass(slots=True)  # not frozen, which would make it five times as costly to create
class StreamInfo:
    id: str
    """Id of the stream, unique across names and clusters."""
    name: str
    config: StreamConfig
    log_start_offset: int
    high_watermark: int
    bytes: int
    """Size on each node's disk."""
    segments: int
    """Number of segment files."""
    last_timestamp: int | None
    """Timestamp of the newest record, ms since the epoch; null if there never was one."""
    partitions: list[str] | msgspec.UnsetType = msgspec.UNSET
    """Names of a topic's partitions; the other fields then describe the first one."""
    trimmed_until: int | msgspec.UnsetType = msgspec.UNSET
    """Time from which no trim has removed a record, in ms; 0 if retention made the last removal.
    Missing if unknown, and in listings."""
    tombstones_from: int | msgspec.UnsetType = msgspec.UNSET
    """Offset from which compaction has removed no expired tombstone. Missing if unknown, in a
    stream without compaction, and in listings."""
    records: int | msgspec.UnsetType = msgspec.UNSET
    """With `whole_topics=1`: the number of retained offsets, including those whose records
    compaction has removed."""


@dataclass(frozen=True, slots=True)
class OffsetCommit:
    """A group's progress in a stream: all records below `offset` are done."""

    group: str
    stream: str
    offset: int
    lease: int | None = None
    """Number of the committer's lease; None is refused while any member holds one."""
    stream_id: str | None = None
    """A condition: the commit is refused if the stream has another id."""
    metadata: str = ""
    """Any text, stored and returned with the offset."""
    leader_epoch: int | None = None
    """Leader epoch of the record before the offset (`epochs.py`)."""
    may_be_ahead: bool = False
    """True to accept an offset beyond the stream's end, or a negative one."""


@dataclass(frozen=True, slots=True)
class CommitReceipt:
    group: str
    stream: str
    offset: int
    """The committed offset: all records below it are done."""
    high_watermark: int
    lag: int
    """Number of records from `offset` to the high watermark."""
    term: int
    index: int


@dataclass(frozen=True, slots=True)
class LeaseGrant:
    group: str
    stream: str
    member: str
    """Name of the lease's holder."""
    lease: int
    """A fencing token, usable in other systems too: larger than that of every earlier lease."""
    expires_in_ms: int
    """Time until the lease ends, unless it is renewed."""
    offset: int | None
    """The group's committed offset, where reading continues; null if nothing is committed."""
    high_watermark: int
    term: int
    index: int
    id: str
    """Id of the stream."""
    metadata: str = ""
    """Text that came with the commit of `offset`."""


@dataclass(frozen=True, slots=True)
class LeaseInfo:
    member: str
    """Name of the lease's holder."""
    expires_in_ms: int
    """Time left by the responding node's clock; 0 if expired, so that the next request gets it."""


@dataclass(frozen=True, slots=True)
class GroupPosition:
    """A group's progress in one stream."""

    group: str
    stream: str
    id: str
    """Id of the stream."""
    offset: int | None
    """The committed offset; null if a lease was taken but nothing is committed yet."""
    committed_at: int | None
    """Timestamp of the commit, ms since the epoch."""
    log_start_offset: int
    high_watermark: int
    lag: int
    """Number of records from `offset` to the high watermark, trimmed ones included; without a
    commit, of all kept records. If workers share the stream: of due records that no worker holds.
    """
    lease: LeaseInfo | None
    """The lease whose holder alone may commit; null if anybody may."""
    index: int
    """Raft index that the responding node has applied."""
    metadata: str = ""
    """Text stored with the commit; Kafka's clients and readers of the global order send one."""
    leader_epoch: int | None = None
    """Leader epoch of the record before `offset`; only Kafka's clients send one."""
    jobs: JobCounts | None = None
    """Unfinished jobs by state; null if no workers share the stream."""
    negative_offset: int | None = None
    """The number that a Kafka client committed in place of an offset, such as -2 for the earliest
    record; `offset` is null then.
    """
    wait_ms: int | msgspec.UnsetType | None = msgspec.UNSET
    """With `waits=1`: time since the first unprocessed record became due; 0 if there is none, and
    null if it could not be read in time.
    """
    has_lost_records: bool | msgspec.UnsetType = msgspec.UNSET
    """With `waits=1`: whether the position is before records that were removed, or the group has
    lost records of this stream in the last hour.
    """
    unread_partitions: list[str] | msgspec.UnsetType = msgspec.UNSET
    """With `waits=1` or `unread=1`, in a topic's first partition: the other partitions that have
    had records and that the group does not read. Absent if there are none, or the group has chosen
    its partitions.
    """


@dataclass(frozen=True, slots=True)
class KafkaMember:
    """A Kafka consumer in a group."""

    id: str
    """The member id."""
    instance: str | None
    """The `group.instance.id` of a static member."""
    client: str
    """The consumer's `client.id`."""
    host: str
    """The address from which it connected."""
    partitions: list[str] | msgspec.UnsetType = msgspec.UNSET
    """With `waits=1`: the member's partitions, of the streams that the caller may read. Absent for
    a member that is no consumer, such as a worker of Kafka Connect.
    """


@dataclass(frozen=True, slots=True)
class GroupInfo:
    name: str
    streams: list[GroupPosition]
    """The group's progress in each stream."""
    gaps: list[str] = field(default_factory=list)
    """The positions on a pattern, such as `@orders-*`, whose unread records were removed."""
    members: list[KafkaMember] = field(default_factory=list)
    """The group's Kafka consumers, as of the last completed rebalance."""


class LeasedJobs(msgspec.Struct, frozen=True, array_like=True):
    """Records that were handed out to a worker together."""

    lease: Number
    offsets: list[Number]


class ReturnedJobs(msgspec.Struct, frozen=True, array_like=True):
    lease: Number
    offsets: list[Number]
    delay_ms: Number
    """Time for which no worker gets the jobs."""
    is_tried: bool
    """True if the worker tried the jobs, so that their attempt count stays incremented."""


class DoneJobs(msgspec.Struct, frozen=True, array_like=True):
    """Jobs that a transaction marks as done, if the rest of it succeeds."""

    group: str
    stream: str
    lease: Number
    offsets: list[Number]


@dataclass(frozen=True, slots=True)
class WorkerRequest:
    """A worker's request: its reports on jobs, and how many more it wants."""

    group: str
    stream: str
    member: str
    """The worker's name, for people to read."""
    take: int
    """Maximum number of jobs to hand out."""
    ttl_ms: int
    """Duration, from now, of the lease on the new and the kept jobs."""
    done: list[LeasedJobs]
    kept: list[LeasedJobs]
    """Jobs that the worker is still working on."""
    returned: list[ReturnedJobs]
    begun: Sequence[LeasedJobs] = ()
    """Prefetched jobs that the worker starts processing now."""
    is_ahead: bool = False
    """True if the worker prefetches the new jobs, and reports later which ones it starts."""
    is_bare: bool = False
    """True if the worker gave a bare name, so that it stops waiting once that is a topic's."""


@dataclass(frozen=True, slots=True)
class TakenJobs:
    """The response to a worker's request: its new jobs, and the jobs whose lease it lost."""

    group: str
    stream: str
    lease: int | None
    """Number of the lease on the new jobs; None if there are none."""
    expires_in_ms: int
    """Time until other workers get the jobs, unless they are done or kept."""
    jobs: list[tuple[int, int]]
    """Each job's offset, with its number of attempts including this one."""
    lost: list[int]
    """Offsets of jobs that other workers got, because this one held them too long."""
    offset: int
    """The group's committed offset: all records below it are done."""
    term: int
    index: int
    suspects: list[int]
    """Offsets of the new jobs that were held by a worker whose lease expired.

    One of them may have crashed that worker.
    """


@dataclass(frozen=True, slots=True)
class Transaction:
    """Appends, commits and jobs that are applied atomically."""

    appends: list[Append]
    """The batches. Their own `idempotency_key` is ignored: the transaction has one."""
    commits: list[OffsetCommit]
    idempotency_key: str | None = None
    jobs: Sequence[DoneJobs] = ()
    bare_positions: Mapping[tuple[str, int], str] = field(default_factory=dict)
    """The streams that commits and jobs give by a bare name, which must not be a topic's; by the
    part's list and its number there.
    """
    unrouted: Sequence[Append] | None = None
    """The appends as the client sent them, by which a retry is recognized; None if as `appends`."""


@dataclass(frozen=True, slots=True)
class TransactionReceipt:
    appends: list[Receipt]
    """One receipt for each append."""
    commits: list[CommitReceipt]
    """One receipt for each offset commit."""
    term: int
    index: int
    duplicate: bool
    durability: str = "quorum"
    """`quorum`: the transaction is on the disks of a majority."""


class ReadResult(msgspec.Struct, frozen=True):
    """Whole batches that cover the requested range: the first may begin before `offset`."""

    id: str
    """Id of the stream."""
    batches: list[Batch]
    log_start_offset: int
    high_watermark: int
    index: int
    """Raft index that this node had applied when it served the read."""
    term: int
    lag_ms: int
    """Milliseconds since this node last heard from the leader; 0 on the leader."""
    tombstones_from: int | None
    """The stream's `Reads.tombstones_from`, after the records were read."""
