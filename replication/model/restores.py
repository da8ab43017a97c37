"""The parts in which a saved stream reaches the cluster: its outline, and then pieces.

They are the bodies of the requests, and are stored in the log as they are. Ages count back
from the moment of the copy.
"""

from __future__ import annotations

from typing import Annotated, Final, TypeAlias

import msgspec
from msgspec import Meta

from ...storage.batches.batch import BODY_BYTES_MAX
from .partitions import PARTITIONS_MAX

SPAN_MAX: Final = 2**31 - 1
"""Most offsets that one batch covers."""
BATCH_RECORDS_MAX: Final = 10_000
NO_TOKENS: Final = "no_tokens"
"""The `reason` with which a node without a root token refuses to restore protected data."""
PIECE_ROWS_MAX: Final = 10_000
"""Most batches, keys, positions, jobs and marks in one piece together."""

_EXACT_MAX: Final = 2**53 - 1
_Number: TypeAlias = Annotated[int, Meta(ge=0, le=_EXACT_MAX)]
_Signed: TypeAlias = Annotated[int, Meta(ge=-(2**63), le=2**63 - 1)]
_Partition: TypeAlias = Annotated[int, Meta(ge=0, le=PARTITIONS_MAX - 1)]
Label: TypeAlias = Annotated[str, Meta(min_length=1, max_length=64)]


class _Part(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    pass


class SavedIndex(_Part, frozen=True):
    """The definition of a secondary index."""

    name: str
    kind: str
    """`btree` or `bloom`."""
    on: Annotated[str, Meta(min_length=1, max_length=512)]
    """The indexed part of a record, as in the index's creation."""


class PartitionOutline(_Part, frozen=True):
    """The offsets and indexes of one saved partition."""

    start: _Number
    """The log start offset."""
    end: _Number
    """The high watermark."""
    indexes: list[SavedIndex] = []
    """The secondary indexes."""
    tombstones_from: _Number = 0
    """Offset below which tombstones may have been removed."""
    trimmed_until: _Number | None = None
    """Time after the timestamps of the trimmed records, in ms; null if it is unknown."""
    forgotten_age_ms: _Number | None = None
    """Age of the newest idempotency key that was evicted early; null if none was."""
    end_before_addition: _Number | None = None
    """The high watermark when partitions were last added, if it had idempotency keys then."""


class StreamOutline(_Part, frozen=True):
    """A saved stream without its records, keys and groups."""

    source: Label
    """A name of the copy. Equal names mean equal records."""
    config: dict[str, int | str | bool]
    """The stream's settings."""
    partitions: Annotated[list[PartitionOutline], Meta(min_length=1, max_length=PARTITIONS_MAX)]
    """The partitions, by number."""
    first_config: dict[str, int | str | bool] | None = None
    """The settings that a repeated creation may have instead; null if there are no others."""
    addition_age_ms: _Number | None = None
    """Age of the last addition of partitions; null if there was none."""


class SavedBatch(_Part, frozen=True):
    """The records of a partition's next offsets. Compaction may have left none."""

    partition: _Partition
    """The partition's number."""
    base_offset: _Number
    """The first offset that the batch covers."""
    span: Annotated[int, Meta(ge=1, le=SPAN_MAX)]
    """Number of offsets that it covers."""
    count: Annotated[int, Meta(ge=0, le=BATCH_RECORDS_MAX)]
    """Number of records."""
    first_offset: _Number
    """Offset of the first record; 0 if there is none."""
    max_timestamp: _Signed
    """Largest timestamp of the records, in ms; 0 if there is none."""
    codec: Annotated[int, Meta(ge=0, le=2)]
    """The compression of `body`: 0 none, 1 zstd, 2 lz4."""
    body: Annotated[bytes, Meta(max_length=BODY_BYTES_MAX)]
    """The records as a stored batch has them, each with its timestamp."""


class SavedKey(_Part, frozen=True):
    """An idempotency key, with the receipt of its append."""

    partition: _Partition
    """The partition's number."""
    key: Annotated[str, Meta(min_length=1, max_length=256)]
    """The idempotency key."""
    first_offset: _Number
    """Offset of the first appended record."""
    count: _Number
    """Number of appended records."""
    timestamp: _Signed
    """Time of the append, in ms."""
    digest: Annotated[bytes, Meta(max_length=64)]
    """Digest of the appended records."""
    age_ms: _Number
    """Age of the append. A partition's keys come oldest first."""


class SavedGap(_Part, frozen=True):
    """Offsets from which compaction removed tombstones before a group read them."""

    start: _Number
    """The first of these offsets."""
    end: _Number
    """The offset after the last."""


class SavedPosition(_Part, frozen=True):
    """A group's committed offset in a partition."""

    partition: _Partition
    """The partition's number."""
    group: str
    offset: _Signed
    """The committed offset; negative only if a Kafka client committed that."""
    committed_at: _Signed | None = None
    """Time of the commit, in ms."""
    metadata: Annotated[str, Meta(max_length=1 << 15)] = ""
    """The text that was committed with the offset."""
    missed: SavedGap | None = None
    """The offsets whose tombstones the group has missed; null if there are none."""


class SavedJob(_Part, frozen=True):
    """A job that is not finished."""

    offset: _Number
    key: Annotated[int, Meta(ge=0, le=2**63 - 1)] = 0
    """Digest of the record's key; 0 if it has none."""
    due_at: _Signed = 0
    """Time before which no worker gets the job, in ms."""
    attempts: _Number = 0
    """Number of failed attempts."""
    turn: _Number = 0
    """Its place among the open jobs of its key in all partitions; 0 if it waits for none there."""


class SavedQueue(_Part, frozen=True):
    """The next open jobs of a group's workers in a partition."""

    partition: _Partition
    """The partition's number."""
    group: str
    read_to: _Number
    """Offset below which every record is either finished or an open job."""
    jobs: list[SavedJob] = []
    """The open jobs by ascending offset."""


class SavedMarks(_Part, frozen=True):
    """Marks of a partition's dead letters. Even without offsets, it is known to hold letters."""

    partition: _Partition
    """The partition's number."""
    dismissed: list[_Number] = []
    """Offsets of dismissed letters."""
    resent: list[_Number] = []
    """Offsets of resent letters."""


class Piece(_Part, frozen=True):
    """The next parts of a saved stream. An empty piece only keeps the restore from expiring."""

    batches: list[SavedBatch] = []
    """Batches in the order that they get in the global order."""
    keys: list[SavedKey] = []
    """Idempotency keys."""
    positions: list[SavedPosition] = []
    """Committed offsets."""
    queues: list[SavedQueue] = []
    """Open jobs."""
    marks: list[SavedMarks] = []
    """Marks of dead letters."""
    next_batch_bytes: Annotated[int, Meta(ge=0, le=BODY_BYTES_MAX)] = 0
    """Size of a coming batch. Above 4 MiB it raises the size limits, as `max.message.bytes` does.
    """

    @property
    def parts(self) -> list[SavedBatch | SavedKey | SavedPosition | SavedQueue | SavedMarks]:
        return [*self.batches, *self.keys, *self.positions, *self.queues, *self.marks]

    @property
    def row_count(self) -> int:
        jobs = sum(len(queue.jobs) for queue in self.queues)
        marks = sum(len(each.dismissed) + len(each.resent) for each in self.marks)
        return len(self.parts) + jobs + marks


class RestoreProgress(msgspec.Struct, frozen=True):
    """The part of a saved stream that the cluster has already."""

    is_published: bool
    """True if the stream exists, and was restored from this source: nothing is left to do."""
    ends: list[int]
    """The offset at which the batches of each partition continue."""
