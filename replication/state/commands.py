"""The commands that a Raft entry carries to the state machine.

An entry's payload, after its type byte, is a msgpack array of commands; each command is a tagged
array. Fields may be added at the end with a default, so that a newer node reads older entries; tags
are never reused.

Commands carry every input that apply needs; apply never reads a clock. `timestamp` is the proposing
leader's wall clock in ms, and appends are stamped with it. `Tick` advances log time.
"""

from __future__ import annotations

from typing import Annotated, Any, TypeAlias, get_args

import msgspec
from msgspec import Meta

from ...storage.batches.batch import BODY_BYTES_MAX
from ...storage.batches.codec import CODEC_NONE
from ...storage.numbers import NUMBER_MAX, Number
from ..errors import BadEntry, InvalidRequest
from ..levels import NEWEST_LEVEL, Level
from ..model.group_metadata import Committer, GroupMetadata
from ..model.partitions import PARTITIONS_MAX
from ..model.restores import Label, Piece, StreamOutline
from ..model.types import DoneJobs, LeasedJobs, ReturnedJobs
from .compacted_run import CompactedRun
from .tokens import Token, TokenMode

Timestamp: TypeAlias = Annotated[int, Meta(ge=-NUMBER_MAX - 1, le=NUMBER_MAX)]
_Body: TypeAlias = Annotated[bytes, Meta(max_length=BODY_BYTES_MAX)]
_Count: TypeAlias = Annotated[int, Meta(ge=1, le=2**32 - 1)]
_Epoch: TypeAlias = Annotated[int, Meta(ge=0, le=2**32 - 1)]
_Codec: TypeAlias = Annotated[int, Meta(ge=0, le=2**8 - 1)]
"""The aliases above enforce a batch header's bounds, so any decodable command can be applied."""


_Partitions: TypeAlias = Annotated[int, Meta(ge=1, le=PARTITIONS_MAX)]
_Holder: TypeAlias = tuple[Number, _Epoch]
"""A producer's id and epoch."""
WriteId: TypeAlias = tuple[str, int | str]
"""Identifies a write in a Kafka transaction: (stream, sequence) or (group, stream).

The first form is for a batch, the second for an offset commit.
"""


class AppendBatch(msgspec.Struct, frozen=True, array_like=True, tag=1):
    stream: str
    body: _Body
    """Records packed by `storage.batches.record`, then compressed with `codec`."""
    count: _Count
    record_bytes_max: int
    timestamp: Timestamp
    max_timestamp: Timestamp | None
    if_offset: int | None
    producer: tuple[Number, _Epoch, Number] | None
    """The producer's id, epoch and sequence."""
    key: str | None
    """Idempotency key."""
    digest: bytes
    """Digest of the uncompressed body.

    It distinguishes a duplicate from a different batch with the same key or sequence, regardless of
    how the receiving node compresses it.
    """
    codec: _Codec = CODEC_NONE
    keyless: Number = 0
    """Number of records without a key; a compacted stream refuses them."""


class CreateStream(msgspec.Struct, frozen=True, array_like=True, tag=2):
    name: str
    config: dict[str, int | str | bool]
    timestamp: Timestamp
    partitions: _Partitions | None = None
    """Number of partitions; None means one, or the existing number. From feature level 5 on."""


class DeleteStream(msgspec.Struct, frozen=True, array_like=True, tag=3):
    name: str
    timestamp: Timestamp
    if_idle: bool = False
    """True to delete it only if `delete.idle.ms` allows that. From feature level 7 on."""


class RegisterProducer(msgspec.Struct, frozen=True, array_like=True, tag=4):
    name: str | None
    timestamp: Timestamp
    held: _Holder | None = None
    """The producer's present id and epoch; if given, they must be current for an epoch bump.

    From feature level 5 on.
    """
    is_kafka: bool = False
    """True if a new id must be specific to this cluster. From feature level 6 on."""
    transaction_ms: Number = 0
    """Timeout of the producer's transactions; 0 if not specified. From feature level 6 on."""


class InitCluster(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """The first command of a new cluster; assigns the cluster id."""

    cluster_id: str
    timestamp: Timestamp


class TrimStream(msgspec.Struct, frozen=True, array_like=True, tag=6):
    name: str
    before: int
    timestamp: Timestamp
    stream_id: int | None = None
    """Id of the intended stream, so that a recreated stream is not trimmed."""
    trimmed_until: Timestamp | None = None
    """Time after the removed records' timestamps; 0 in a trim by retention, None if unknown."""


class AlterStream(msgspec.Struct, frozen=True, array_like=True, tag=7):
    name: str
    changes: dict[str, int | str | bool]
    """Only the settings that change, so that concurrent changes to others are preserved."""
    timestamp: Timestamp


class CommitOffset(msgspec.Struct, frozen=True, array_like=True, tag=8):
    group: str
    stream: str
    offset: Annotated[int, Meta(ge=-NUMBER_MAX - 1, le=NUMBER_MAX)]
    """Negative only from Kafka's clients, from feature level 6 on."""
    lease: Number | None
    timestamp: Timestamp
    stream_id: Number | None = None
    """Id of the intended stream, to detect a recreated one. From feature level 2 on."""
    metadata: str = ""
    """Consumer-defined text, stored with the offset. This and the next two fields need level 5."""
    leader_epoch: _Epoch | None = None
    """Leader epoch of the record before the offset, if the consumer supplies it."""
    may_be_ahead: bool = False
    """True if the offset may lie beyond the stream's end."""
    committer: Committer | None = None
    """The Kafka consumer that commits; `Transact` ignores it. From feature level 6 on."""


class AcquireLease(msgspec.Struct, frozen=True, array_like=True, tag=9):
    """Acquire or renew the lease."""

    group: str
    stream: str
    member: str
    ttl_ms: Number
    timestamp: Timestamp
    skips_gap: bool = False
    """True to accept that the group has missed tombstones. From feature level 10 on."""


class ReleaseLease(msgspec.Struct, frozen=True, array_like=True, tag=10):
    """Release the given lease, or the one that `member` holds."""

    group: str
    stream: str
    lease: Number | None
    member: str | None
    timestamp: Timestamp


class DeleteGroup(msgspec.Struct, frozen=True, array_like=True, tag=11):
    name: str
    timestamp: Timestamp


class Transact(msgspec.Struct, frozen=True, array_like=True, tag=12):
    """An atomic transaction: the appends in order, then the commits, then the jobs."""

    appends: list[AppendBatch]
    """The appends, without idempotency keys of their own."""
    commits: list[CommitOffset]
    key: str | None
    """Idempotency key of the whole transaction."""
    digest: bytes
    """Digest of the effects, without leases and conditions: a retry may have a newer lease."""
    timestamp: Timestamp
    jobs: list[DoneJobs] = []
    """Jobs that the transaction finishes. From feature level 4 on."""
    producer: _Holder | None = None
    """The producer whose open transaction this commits. From feature level 5 on."""


class CompactStream(msgspec.Struct, frozen=True, array_like=True, tag=13):
    name: str
    stream_id: Number
    """Id of the intended stream, to detect a recreated one."""
    run: CompactedRun | None
    cleaned_until: Number
    """If this command ends a compaction pass, the offset below which keys are unique; else 0."""
    timestamp: Timestamp


class CreateIndex(msgspec.Struct, frozen=True, array_like=True, tag=14):
    """Give a stream a secondary index, or redefine one that it has."""

    stream: str
    name: str
    kind: str
    on: str
    timestamp: Timestamp
    replaces: bool = True
    """True to replace an existing index that has this name but indexes a different value.

    False is honoured from feature level 6 on.
    """


class DropIndex(msgspec.Struct, frozen=True, array_like=True, tag=15):
    stream: str
    name: str
    timestamp: Timestamp


class RaiseLevel(msgspec.Struct, frozen=True, array_like=True, tag=16):
    """Raise the feature level for all later commands. Old archives have some that raise nothing."""

    level: Level
    timestamp: Timestamp


class Tick(msgspec.Struct, frozen=True, array_like=True, tag=17):
    """Set log time for all later commands."""

    timestamp: Timestamp
    """Log time in ms; only the difference from the previous `Tick` is meaningful."""


class CreateToken(msgspec.Struct, frozen=True, array_like=True, tag=18):
    """Add an access token. From feature level 3 on, as is `DeleteToken`."""

    token: Token
    timestamp: Timestamp


class DeleteToken(msgspec.Struct, frozen=True, array_like=True, tag=19):
    name: str
    timestamp: Timestamp


class SetTokenMode(msgspec.Struct, frozen=True, array_like=True, tag=65):
    """Record whether the data requires tokens. From feature level 10 on."""

    mode: TokenMode
    timestamp: Timestamp


class EndSegment(msgspec.Struct, frozen=True, array_like=True, tag=21):
    """Seal the newest segment of a stream, unless it grew after the leader's check."""

    name: str
    stream_id: Number
    """Id of the intended stream, to detect a recreated one."""
    end_offset: Number
    """The stream's next offset when the leader decided to seal the segment."""
    timestamp: Timestamp


class OfferJobs(msgspec.Struct, frozen=True, array_like=True, tag=22):
    """Add records that the leader has read to a group's job queue.

    This command and `WorkJobs` need feature level 4.
    """

    group: str
    stream: str
    stream_id: Number
    """Id of the intended stream, to detect a recreated one."""
    start: Number
    end: Number
    """End of the offset range `[start, end)`; `records` lists every record in that range."""
    records: list[tuple[Number, Number, Number]]
    """Each record's offset, key digest (0: no key), and delay in ms."""
    timestamp: Timestamp
    if_next_offset: Number | None = None
    """The stream's next offset if every append before this command succeeds. From feature level 7.

    It is set if the records were not applied yet when they were offered. With any other next offset
    their offsets may be wrong, so the offer is ignored.
    """


class JobRun(msgspec.Struct, array_like=True):
    """Consecutive records of one partition. The fields are those of `OfferJobs`."""

    stream: str
    stream_id: Number
    start: Number
    end: Number
    records: list[tuple[Number, Number, Number]]


class OfferTopicJobs(msgspec.Struct, frozen=True, array_like=True, tag=70):
    """Add records of a topic to a group's job queues, in commit order. It needs feature level 11.

    Apply stops at the first run that it cannot add whole, so that no record overtakes another.
    """

    group: str
    runs: list[JobRun]
    timestamp: Timestamp


class WorkJobs(msgspec.Struct, frozen=True, array_like=True, tag=23):
    """A worker's report on its jobs, and its request for more."""

    group: str
    stream: str
    member: str
    """The worker's name, for display only."""
    done: list[LeasedJobs]
    kept: list[LeasedJobs]
    """Jobs that the worker is still processing."""
    returned: list[ReturnedJobs]
    take: Number
    """Maximum number of new jobs to take."""
    ttl_ms: Number
    """Lease duration, from now, for the new and the kept jobs."""
    timestamp: Timestamp
    begun: list[LeasedJobs] = []
    """Prefetched jobs that the worker starts now. This and the next field need feature level 6."""
    is_ahead: bool = False
    """True if the worker prefetches the new jobs, and reports later which ones it starts."""


class AddPartitions(msgspec.Struct, frozen=True, array_like=True, tag=24):
    """Add partitions to a stream. This and the next two commands need feature level 5."""

    name: str
    partitions: _Partitions
    """New total number of partitions."""
    timestamp: Timestamp


class MarkTransaction(msgspec.Struct, frozen=True, array_like=True, tag=25):
    """Begin or abort a producer's transaction; `Transact` commits it."""

    producer: _Holder
    is_open: bool
    timestamp: Timestamp


class ForgetOffset(msgspec.Struct, frozen=True, array_like=True, tag=26):
    """Forget a group's position in a stream."""

    group: str
    stream: str
    timestamp: Timestamp


class PutGroup(msgspec.Struct, frozen=True, array_like=True, tag=30):
    """Replace a Kafka group's metadata. This and the next four commands need feature level 6."""

    name: str
    metadata: GroupMetadata = msgspec.field(name="roster")
    removed: list[str] | None
    """Ids of the members to remove, if `metadata` lists only new and changed ones; else None."""
    timestamp: Timestamp
    displaced: tuple[str, ...] = ()
    """Ids of static members that missed a rebalance and lost partitions; ignored below level 9."""


class HoldBatch(msgspec.Struct, frozen=True, array_like=True, tag=31):
    producer: _Holder
    sequence: Number
    append: AppendBatch
    timestamp: Timestamp


class HoldOffsets(msgspec.Struct, frozen=True, array_like=True, tag=32):
    producer: _Holder
    commits: list[CommitOffset]
    timestamp: Timestamp


class RefuseParts(msgspec.Struct, frozen=True, array_like=True, tag=33):
    producer: _Holder
    parts: list[WriteId]
    error: tuple[int, str]
    is_final: bool
    timestamp: Timestamp


class EndTransaction(msgspec.Struct, frozen=True, array_like=True, tag=34):
    """Commit or abort an open Kafka transaction (`kafka/open_transactions.py`)."""

    producer: _Holder
    commits: bool
    is_begun: bool
    """True if the producer began a transaction since its last one ended; it may be empty."""
    timestamp: Timestamp


class AbandonCluster(msgspec.Struct, frozen=True, array_like=True, tag=50):
    """Record that the fence of cluster `cluster_id` was lifted. From feature level 7 on.

    Kafka clients may return from that cluster, so this is a fork, like a restore.
    """

    cluster_id: str
    forks: bool
    """False if the fence was lifted below feature level 7: the cluster has served since."""
    timestamp: Timestamp


class ExpireKeys(msgspec.Struct, frozen=True, array_like=True, tag=51):
    """Drop the expired idempotency keys of `streams` and of transactions. From feature level 8."""

    streams: list[str]
    timestamp: Timestamp
    """Log time of the leader's scan. Apply uses the state's log time instead."""


class ResendLetter(AppendBatch, frozen=True, array_like=True, tag=52):
    """Append a dead letter's job, and mark the letter. This and `MarkLetters` need level 8.

    It is an append to admission control, conditions, duplicate detection and job dispatch. Its own
    fields are stored after those of `AppendBatch`, so a new field there needs a new tag here.
    """

    letter_stream: str = ""
    letter_stream_id: Number = 0
    letter_offset: Number = 0
    if_open: bool = False
    """True to refuse the append if the letter has a mark, or was removed."""


class MarkLetters(msgspec.Struct, frozen=True, array_like=True, tag=53):
    """Mark dead letters. Even without offsets, record that the stream holds dead letters."""

    stream: str
    stream_id: Number
    """Id of the intended stream, to detect a recreated one."""
    offsets: list[Number]
    is_resent: bool
    """False to dismiss them."""
    timestamp: Timestamp


class RecordAction(AppendBatch, frozen=True, array_like=True, tag=54):
    """Append the record of an action, if that has taken effect. From feature level 10 on.

    It is an append to conditions and duplicate detection. Its own fields are stored after those of
    `AppendBatch`, so a new field there needs a new tag here.
    """

    config: dict[str, int | str | bool] = {}
    """Settings with which the stream is created if it is missing."""
    action_size: Number = 0
    """Number of the action's commands, which directly precede this one in its entry."""


class BeginRestore(msgspec.Struct, frozen=True, array_like=True, tag=55):
    """Begin or resume a stream's restore. This and the next three commands need level 10."""

    name: str
    run: Label
    """A random id of the command's run, which owns the restore from now on."""
    outline: StreamOutline
    timestamp: Timestamp


class StagePiece(msgspec.Struct, frozen=True, array_like=True, tag=56):
    """Add a piece to a pending restore, unless it is a duplicate."""

    name: str
    run: Label
    sequence: Number
    """Number of the run's earlier pieces."""
    piece: Piece
    timestamp: Timestamp


class PublishRestore(msgspec.Struct, frozen=True, array_like=True, tag=57):
    """Make a complete restore a stream."""

    name: str
    run: Label
    source: Label
    """The outline's `source`, by which a duplicate is recognized."""
    piece_count: Number
    timestamp: Timestamp


class DiscardRestore(msgspec.Struct, frozen=True, array_like=True, tag=58):
    """Drop a pending restore, if this run owns it."""

    name: str
    run: Label
    timestamp: Timestamp


Command: TypeAlias = (
    AppendBatch
    | CreateStream
    | DeleteStream
    | RegisterProducer
    | InitCluster
    | TrimStream
    | AlterStream
    | CommitOffset
    | AcquireLease
    | ReleaseLease
    | DeleteGroup
    | Transact
    | CompactStream
    | CreateIndex
    | DropIndex
    | RaiseLevel
    | Tick
    | CreateToken
    | DeleteToken
    | SetTokenMode
    | EndSegment
    | OfferJobs
    | OfferTopicJobs
    | WorkJobs
    | AddPartitions
    | MarkTransaction
    | ForgetOffset
    | PutGroup
    | HoldBatch
    | HoldOffsets
    | RefuseParts
    | EndTransaction
    | AbandonCluster
    | ExpireKeys
    | ResendLetter
    | MarkLetters
    | RecordAction
    | BeginRestore
    | StagePiece
    | PublishRestore
    | DiscardRestore
)

_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(list[Command])


def encode_commands(commands: list[Command]) -> bytes:
    return _encoder.encode(commands)


def check_readable(command: Command) -> None:
    """Raise InvalidRequest for a command that cannot be decoded: it would stop every node."""
    try:
        _decoder.decode(_encoder.encode([command]))
    except msgspec.ValidationError as error:
        raise InvalidRequest(f"a value in the request is out of range: {error}") from None


def decode_commands(payload: memoryview) -> list[Command]:
    """Decode an entry's payload. Raises BadEntry."""
    try:
        return _decoder.decode(payload)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        reason = "cannot decode the commands of a log entry; a newer build may have written it"
        raise BadEntry(f"{reason}: {error}") from None


def is_from_newer_build(payload: memoryview) -> bool:
    """Return whether an entry is well formed, and has an unknown command or feature level."""
    try:
        commands = msgspec.msgpack.decode(payload, type=list[list[Any]])
    except msgspec.MsgspecError, UnicodeDecodeError:
        return False
    tags = [each.__struct_config__.tag for each in get_args(Command)]
    for command in commands:
        match command:
            case [int(tag), int(level), *_] if tag == RaiseLevel.__struct_config__.tag:
                if level > NEWEST_LEVEL:
                    return True
            case [int(tag), *_] if tag not in tags:
                return True
    return False
