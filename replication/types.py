"""Values that cross the border between the front end and the replication layer."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import msgspec

from ..storage.batches.batch import Batch
from ..storage.batches.codec import CODEC_NONE
from ..storage.indexes.values import TermType
from ..storage.numbers import Number
from .open_jobs import JobCounts

StreamConfig = Mapping[str, int | str | bool]
"""A stream's settings under their public names (`retention.ms` …), complete: defaults filled in."""


class ProducerStamp(msgspec.Struct, frozen=True):
    """Which batch of which producer this is: appended at most once."""

    id: int
    epoch: int
    sequence: int
    """Counts the batches this producer sent to this stream, from 0."""


@dataclass(frozen=True, slots=True)
class NoRecord:
    """A condition: no record behind an offset has this value, as its key or in an index."""

    value: bytes
    after: int
    """-1: no record at all."""
    index: str | None = None
    """None: the key."""
    type: TermType = "auto"


class Append(msgspec.Struct, frozen=True):
    """One atomic batch on its way into a stream."""

    stream: str
    body: bytes
    """Records as `storage.batches.record` packs them, then compressed as `codec` says."""
    count: int
    record_bytes_max: int
    """Size of the largest record, for the stream's `max.message.bytes`; Kafka means the batch."""
    max_timestamp: int | None = None
    """Largest timestamp a record carries, ms since the epoch; None if no record carries one."""
    if_offset: int | None = None
    conditions: tuple[NoRecord, ...] = ()
    producer: ProducerStamp | None = None
    idempotency_key: str | None = None
    codec: int = CODEC_NONE
    digest: bytes | None = None
    """`body_digest` of the uncompressed body, None if that is `body`; a Kafka batch's own."""
    keyless: int = 0
    """Records without a key: a compacted stream refuses the batch."""


@dataclass(frozen=True, slots=True)
class Receipt:
    """Where an acknowledged batch is, for ever."""

    stream: str
    first_offset: int
    """Of its first record."""
    last_offset: int
    """Of its last record."""
    count: int
    """Records in it."""
    timestamp: int
    """ms since the epoch, assigned by the leader."""
    term: int
    index: int
    duplicate: bool
    id: str | None
    """The stream's; None for a repeated transaction of a version that did not note it."""
    durability: str = "quorum"
    """On whose disks it is: a majority's."""


@dataclass(frozen=True, slots=True)
class StreamInfo:
    id: str
    """No other stream has it, of this name or another, in this cluster or another."""
    name: str
    config: StreamConfig
    log_start_offset: int
    high_watermark: int
    bytes: int
    """On each node's disk."""
    segments: int
    """Files they are in."""
    last_timestamp: int | None
    """Of the newest record; null if there never was one."""
    partitions: list[str] | msgspec.UnsetType = msgspec.UNSET
    """Names, if it has several; all else here is of the one that was asked for."""


@dataclass(frozen=True, slots=True)
class OffsetCommit:
    """How far a group has come in a stream: everything below `offset` is done."""

    group: str
    stream: str
    offset: int
    lease: int | None = None
    """Under which lease; None is refused while somebody holds one."""
    stream_id: str | None = None
    """Refused if the stream is another one."""
    metadata: str = ""
    """Any text, to be found with the offset."""
    leader_epoch: int | None = None
    """Term of the record before the offset."""
    may_be_ahead: bool = False
    """Taken although the stream ends before the offset."""


@dataclass(frozen=True, slots=True)
class CommitReceipt:
    group: str
    stream: str
    offset: int
    """Everything below it is done."""
    high_watermark: int
    lag: int
    """Records from `offset` to the high watermark."""
    term: int
    index: int


@dataclass(frozen=True, slots=True)
class LeaseGrant:
    group: str
    stream: str
    member: str
    """Who holds it."""
    lease: int
    """Larger than every lease granted before, so that it fences its predecessors elsewhere too."""
    expires_in_ms: int
    """Renew it before."""
    offset: int | None
    """Committed so far: where to go on."""
    high_watermark: int
    term: int
    index: int
    id: str
    """The stream's."""


@dataclass(frozen=True, slots=True)
class LeaseInfo:
    member: str
    """Who holds it."""
    expires_in_ms: int
    """As this node's clock has it. 0: expired, the next one who asks gets it."""


@dataclass(frozen=True, slots=True)
class GroupPosition:
    """A group's place in one stream."""

    group: str
    stream: str
    id: str
    """The stream's."""
    offset: int | None
    """None: leased, and nothing committed yet."""
    committed_at: int | None
    """Timestamp of the commit, ms since the epoch."""
    log_start_offset: int
    high_watermark: int
    lag: int
    """Records from `offset` to the high watermark, trimmed ones included; of all that are kept, if
    nothing is committed. Where workers share the stream: records that are due and that none has.
    """
    lease: LeaseInfo | None
    """Who may commit; null: everybody."""
    index: int
    """This node's applied index."""
    metadata: str = ""
    """What came with the commit; only Kafka's clients send some."""
    leader_epoch: int | None = None
    """Term of the record before `offset`, likewise."""
    jobs: JobCounts | None = None
    """What workers have under way; null: none share the stream."""


@dataclass(frozen=True, slots=True)
class GroupInfo:
    name: str
    streams: list[GroupPosition]
    """Its place in each stream."""


class LeasedJobs(msgspec.Struct, frozen=True, array_like=True):
    """Records that were handed out to a worker together."""

    lease: Number
    offsets: list[Number]


class ReturnedJobs(msgspec.Struct, frozen=True, array_like=True):
    lease: Number
    offsets: list[Number]
    delay_ms: Number
    """Nobody gets them before."""
    is_tried: bool
    """The attempt counts."""


class DoneJobs(msgspec.Struct, frozen=True, array_like=True):
    """Records that are done if the rest of a transaction is."""

    group: str
    stream: str
    lease: Number
    offsets: list[Number]


@dataclass(frozen=True, slots=True)
class JobsWork:
    """What a worker has done, and how many records it wants to do next."""

    group: str
    stream: str
    member: str
    """A name for people to read."""
    take: int
    """Records, at most."""
    ttl_ms: int
    """How long it has them to itself, and those that are kept, from now."""
    done: list[LeasedJobs]
    kept: list[LeasedJobs]
    """It still works at them."""
    returned: list[ReturnedJobs]
    begun: Sequence[LeasedJobs] = ()
    """It begins these now, which it took ahead."""
    is_ahead: bool = False
    """It says later which of those that it wants it begins. Below feature level 6 that is the same
    as if it began all of them at once.
    """


@dataclass(frozen=True, slots=True)
class TakenJobs:
    """What a worker gets, and what became of what it said."""

    group: str
    stream: str
    lease: int | None
    """Under which it has the jobs; None: there are none."""
    expires_in_ms: int
    """Then others get them, unless they are done, or kept for longer."""
    jobs: list[tuple[int, int]]
    """Offset of each record, and how many attempts there were with this one."""
    lost: list[int]
    """Records that it had for too long, so that another worker has them now."""
    offset: int
    """All records below it are done."""
    term: int
    index: int
    suspects: list[int] | None = None
    """Those of the jobs with which a worker fell silent. None: below feature level 6."""


@dataclass(frozen=True, slots=True)
class Transaction:
    """Appends, commits and jobs that happen all or not at all."""

    appends: list[Append]
    """Their `idempotency_key` is not used: the whole has one."""
    commits: list[OffsetCommit]
    idempotency_key: str | None = None
    jobs: Sequence[DoneJobs] = ()
    producer: tuple[int, int] | None = None
    """Id and epoch of whose open transaction this commits (`replica.producers`)."""


@dataclass(frozen=True, slots=True)
class TransactionReceipt:
    appends: list[Receipt]
    """Where each batch is."""
    commits: list[CommitReceipt]
    """What was committed."""
    term: int
    index: int
    duplicate: bool
    durability: str = "quorum"
    """As in each receipt."""


@dataclass(frozen=True, slots=True)
class ReadResult:
    """Whole batches that cover the range asked for: the first may begin before `offset`."""

    id: str
    """The stream's."""
    batches: list[Batch]
    log_start_offset: int
    high_watermark: int
    index: int
    """This node's applied index when the read was answered."""
    term: int
    lag_ms: int
    """Milliseconds since this node last heard from the leader; 0 on the leader."""
