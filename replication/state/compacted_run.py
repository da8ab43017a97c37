"""The result of compacting some of a stream's segments, as stored in the log and checkpoints."""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta

from ...storage.batches.batch import BATCH_HEADER_SIZE
from ...storage.log.state import Digest
from ...storage.numbers import Number
from ...storage.segments.names import SegmentName
from ...storage.segments.offset_index import POSITION_MAX


class CompactedRun(msgspec.Struct, frozen=True, array_like=True):
    """Consecutive sealed segments that are merged into one, and the leader's result.

    Every node produces the same output from the same segments and bitmap. The size, record count
    and digests let a node verify its result against the leader's.
    """

    inputs: Annotated[list[SegmentName], Meta(min_length=1)]
    end_offset: Number
    """End offset (exclusive) of the last input segment."""
    bitmap: bytes = msgspec.field(name="mask")  # the name in dumps
    """Bitmap of kept records, packed by `storage.compaction.bitmap`."""
    size_bytes: Annotated[int, Meta(ge=BATCH_HEADER_SIZE, le=POSITION_MAX)]
    records: Number
    digest: Digest
    """Digest of the new segment's last batch."""
    bridge: Digest
    """The chain digest (of the preceding batch) stored in the first batch after these segments."""
    first_offset: Number = 0
    """Offset of the first kept record; 0 if there is none, or an older build omitted it."""
    keeps_positions: bool = msgspec.field(default=False, name="keeps_places")
    """True if merged records keep their global order positions. From feature level 6 on."""
    staging_id: Number = msgspec.field(default=0, name="side")
    """Id of the staging stream whose batches replace a segment reference; 0 for a compaction.

    Such a run has no bitmap. From feature level 6 on.
    """
    last_tombstone: tuple[Number, Number] | None = None
    """Offset and Raft index of the last expired tombstone that the pass has found so far.

    Recorded from feature level 10 on.
    """

    @property
    def base_offset(self) -> int:
        return self.inputs[0].base_offset

    @property
    def generation(self) -> int:
        """Generation of the new segment."""
        return 1 + max(name.generation for name in self.inputs)

    @property
    def name(self) -> SegmentName:
        """Name of the new segment."""
        return SegmentName(self.base_offset, self.generation)
