"""What a Raft entry asks the state machine to do.

An entry's payload, after its type byte, is a msgpack array of commands; each command is a tagged
array. Fields may be added at the end with a default, so that a newer node reads older entries; tags
are never reused.

Everything apply decides by is in here; apply never looks at a clock of its own. `timestamp` is the
wall clock in ms as the proposing leader knew it: appends are stamped with it. How much time has
passed says `Tick`.
"""

from __future__ import annotations

from typing import Annotated, TypeAlias

import msgspec
from msgspec import Meta

from ...storage.batches.batch import BATCH_HEADER_SIZE, BODY_BYTES_MAX
from ...storage.batches.codec import CODEC_NONE
from ...storage.log.state import Digest
from ...storage.numbers import NUMBER_MAX, Number
from ...storage.segments.names import SegmentName
from ...storage.segments.offset_index import POSITION_MAX
from ..errors import BadEntry, InvalidRequest
from ..levels import Level
from ..partitions import PARTITIONS_MAX
from ..types import DoneJobs, LeasedJobs, ReturnedJobs
from .tokens import Token

Timestamp: TypeAlias = Annotated[int, Meta(ge=-NUMBER_MAX - 1, le=NUMBER_MAX)]
_Body: TypeAlias = Annotated[bytes, Meta(max_length=BODY_BYTES_MAX)]
_Count: TypeAlias = Annotated[int, Meta(ge=1, le=2**32 - 1)]
_Epoch: TypeAlias = Annotated[int, Meta(ge=0, le=2**32 - 1)]
_Codec: TypeAlias = Annotated[int, Meta(ge=0, le=2**8 - 1)]
"""As wide as their fields in a batch: what is decoded can be applied."""


_Partitions: TypeAlias = Annotated[int, Meta(ge=1, le=PARTITIONS_MAX)]
_Holder: TypeAlias = tuple[Number, _Epoch]
"""A producer's id and epoch."""


class AppendBatch(msgspec.Struct, frozen=True, array_like=True, tag=1):
    stream: str
    body: _Body
    """Records as `storage.batches.record` packs them, then compressed as `codec` says."""
    count: _Count
    record_bytes_max: int
    timestamp: Timestamp
    max_timestamp: Timestamp | None
    if_offset: int | None
    producer: tuple[Number, _Epoch, Number] | None
    """id, epoch, sequence."""
    key: str | None
    """Idempotency key."""
    digest: bytes
    """Of the body before it was compressed: tells a repeat from another batch under the same key or
    sequence, through whichever node it comes.
    """
    codec: _Codec = CODEC_NONE
    keyless: Number = 0
    """Records without a key, which a compacted stream does not take."""


class CreateStream(msgspec.Struct, frozen=True, array_like=True, tag=2):
    name: str
    config: dict[str, int | str | bool]
    timestamp: Timestamp
    partitions: _Partitions | None = None
    """None: one, or as many as there are. Proposed from feature level 5 on."""


class DeleteStream(msgspec.Struct, frozen=True, array_like=True, tag=3):
    name: str
    timestamp: Timestamp


class RegisterProducer(msgspec.Struct, frozen=True, array_like=True, tag=4):
    name: str | None
    timestamp: Timestamp
    held: _Holder | None = None
    """Only whoever has this id and epoch gets the next one. Proposed from feature level 5 on."""


class InitCluster(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """First command of a cluster's life: gives it its id."""

    cluster_id: str
    timestamp: Timestamp


class TrimStream(msgspec.Struct, frozen=True, array_like=True, tag=6):
    name: str
    before: int
    timestamp: Timestamp
    stream_id: int | None = None
    """Trim only this one, not a later stream of the same name."""


class AlterStream(msgspec.Struct, frozen=True, array_like=True, tag=7):
    name: str
    changes: dict[str, int | str | bool]
    """The settings that change; the others stay, whoever else changes them meanwhile."""
    timestamp: Timestamp


class CommitOffset(msgspec.Struct, frozen=True, array_like=True, tag=8):
    group: str
    stream: str
    offset: Number
    lease: Number | None
    timestamp: Timestamp
    stream_id: Number | None = None
    """Only for this one, not a later stream of the same name. Proposed from feature level 2 on."""
    metadata: str = ""
    """What the consumer wants to find with it. Proposed from feature level 5 on, as is the next."""
    leader_epoch: _Epoch | None = None
    """Term of the record before the offset, if the consumer says it."""
    may_be_ahead: bool = False
    """Of the stream's end."""


class AcquireLease(msgspec.Struct, frozen=True, array_like=True, tag=9):
    """Take the lease, or renew it."""

    group: str
    stream: str
    member: str
    ttl_ms: Number
    timestamp: Timestamp


class ReleaseLease(msgspec.Struct, frozen=True, array_like=True, tag=10):
    """Give the lease back: the one named, or whichever `member` holds."""

    group: str
    stream: str
    lease: Number | None
    member: str | None
    timestamp: Timestamp


class DeleteGroup(msgspec.Struct, frozen=True, array_like=True, tag=11):
    name: str
    timestamp: Timestamp


class Transact(msgspec.Struct, frozen=True, array_like=True, tag=12):
    """All of it or nothing: the appends in their order, then the commits, then the jobs."""

    appends: list[AppendBatch]
    """Without keys of their own."""
    commits: list[CommitOffset]
    key: str | None
    """Idempotency key of the whole."""
    digest: bytes
    """Of what it does, without its conditions: a repeat may come under a newer lease."""
    timestamp: Timestamp
    jobs: list[DoneJobs] = []
    """Proposed from feature level 4 on."""
    producer: _Holder | None = None
    """Whose transaction this ends. Proposed from feature level 5 on."""


class CompactedRun(msgspec.Struct, frozen=True, array_like=True):
    """Sealed segments, one behind the other, that become one, and what the leader has made of them.

    Every node makes the same of the same segments and bitmap. Size, records and digests are there
    to compare.
    """

    inputs: Annotated[list[SegmentName], Meta(min_length=1)]
    end_offset: Number
    """Where the last of them ends."""
    bitmap: bytes = msgspec.field(name="mask")  # as dumps name it
    """Which of their records stay, packed by `storage.compaction.bitmap`."""
    size_bytes: Annotated[int, Meta(ge=BATCH_HEADER_SIZE, le=POSITION_MAX)]
    records: Number
    digest: Digest
    """Of the new segment's last batch."""
    bridge: Digest
    """What the batch behind the run carries."""
    first_offset: Number = 0
    """Of the first record that stays. 0 if none does, or if an older build does not say."""

    @property
    def base_offset(self) -> int:
        return self.inputs[0].base_offset

    @property
    def generation(self) -> int:
        """Of the new segment."""
        return 1 + max(name.generation for name in self.inputs)

    @property
    def name(self) -> SegmentName:
        """Of the new segment."""
        return SegmentName(self.base_offset, self.generation)


class CompactStream(msgspec.Struct, frozen=True, array_like=True, tag=13):
    name: str
    stream_id: Number
    """Only this one, not a later stream of the same name."""
    run: CompactedRun | None
    cleaned_until: Number
    """Not 0: the pass has ended, every key is there once below this offset."""
    timestamp: Timestamp


class CreateIndex(msgspec.Struct, frozen=True, array_like=True, tag=14):
    """Give a stream an index, or one that it has another definition."""

    stream: str
    name: str
    kind: str
    on: str
    timestamp: Timestamp
    replaces: bool = True
    """Also one of this name on something else. What is False counts from feature level 6 on."""


class DropIndex(msgspec.Struct, frozen=True, array_like=True, tag=15):
    stream: str
    name: str
    timestamp: Timestamp


class RaiseLevel(msgspec.Struct, frozen=True, array_like=True, tag=16):
    """All members know this feature level: it holds for what comes behind this command."""

    level: Level
    timestamp: Timestamp


class Tick(msgspec.Struct, frozen=True, array_like=True, tag=17):
    """What time it is for all that comes behind this command."""

    timestamp: Timestamp
    """Log time, ms: how much has passed since the last one is what counts."""


class CreateToken(msgspec.Struct, frozen=True, array_like=True, tag=18):
    """Proposed from feature level 3 on, as is `DeleteToken`."""

    token: Token
    timestamp: Timestamp


class DeleteToken(msgspec.Struct, frozen=True, array_like=True, tag=19):
    name: str
    timestamp: Timestamp


class EndSegment(msgspec.Struct, frozen=True, array_like=True, tag=21):
    """End the newest segment of a stream, unless something was appended since."""

    name: str
    stream_id: Number
    """Only this one, not a later stream of the same name."""
    end_offset: Number
    """The stream's next offset when the leader looked."""
    timestamp: Timestamp


class OfferJobs(msgspec.Struct, frozen=True, array_like=True, tag=22):
    """What the leader has read of a stream, for a group to hand out. Proposed from feature level 4
    on, as is `WorkJobs`.
    """

    group: str
    stream: str
    stream_id: Number
    """Only this one, not a later stream of the same name."""
    start: Number
    end: Number
    """All records of [start, end) are there."""
    records: list[tuple[Number, Number, Number]]
    """Offset, digest of the key (0: none), and after how many ms somebody may get it."""
    timestamp: Timestamp


class WorkJobs(msgspec.Struct, frozen=True, array_like=True, tag=23):
    """What a worker has done, and what it wants to do next."""

    group: str
    stream: str
    member: str
    """A name for people to read."""
    done: list[LeasedJobs]
    kept: list[LeasedJobs]
    """It still works at them."""
    returned: list[ReturnedJobs]
    take: Number
    """How many more it wants, at most."""
    ttl_ms: Number
    """How long it has them to itself, and those that are kept, from now."""
    timestamp: Timestamp
    begun: list[LeasedJobs] = []
    """What it begins now of what it took ahead. Proposed from feature level 6 on, as the next."""
    is_ahead: bool = False
    """It says later which of those that it wants it begins."""


class AddPartitions(msgspec.Struct, frozen=True, array_like=True, tag=24):
    """Give a stream more partitions. Proposed from feature level 5 on, as are the next two."""

    name: str
    partitions: _Partitions
    """How many it is to have in all."""
    timestamp: Timestamp


class MarkTransaction(msgspec.Struct, frozen=True, array_like=True, tag=25):
    """A producer begins a transaction, or gives it up; `Transact` commits it."""

    producer: _Holder
    is_open: bool
    timestamp: Timestamp


class ForgetOffset(msgspec.Struct, frozen=True, array_like=True, tag=26):
    """Forget a group's place in a stream."""

    group: str
    stream: str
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
    | EndSegment
    | OfferJobs
    | WorkJobs
    | AddPartitions
    | MarkTransaction
    | ForgetOffset
)

_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(list[Command])


def encode_commands(commands: list[Command]) -> bytes:
    return _encoder.encode(commands)


def check_readable(command: Command) -> None:
    """Raises InvalidRequest for what no node could apply: in the log it would stop all of them."""
    try:
        _decoder.decode(_encoder.encode([command]))
    except msgspec.ValidationError as error:
        raise InvalidRequest(f"something in it is out of range: {error}") from None


def decode_commands(payload: memoryview) -> list[Command]:
    """Raises BadEntry."""
    try:
        return _decoder.decode(payload)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        reason = "an entry holds no commands, or those of a newer build"
        raise BadEntry(f"{reason}: {error}") from None
