"""The result of compacting some of a stream's segments, as the log and checkpoints name it."""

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
    """Consecutive sealed segments that become one, and the leader's result for them.

    Every node makes the same of the same segments and bitmap. Size, records and digests are there
    to compare.
    """

    inputs: Annotated[list[SegmentName], Meta(min_length=1)]
    end_offset: Number
    """Offset at which the last input ends."""
    bitmap: bytes = msgspec.field(name="mask")  # as dumps name it
    """Bitmap of kept records, packed by `storage.compaction.bitmap`."""
    size_bytes: Annotated[int, Meta(ge=BATCH_HEADER_SIZE, le=POSITION_MAX)]
    records: Number
    digest: Digest
    """Digest of the new segment's last batch."""
    bridge: Digest
    """Chain digest that the batch after the run carries."""
    first_offset: Number = 0
    """Offset of the first kept record; 0 if there is none, or an older build does not say."""
    keeps_places: bool = False
    """True if merged records keep their places in the one order: from feature level 6 on."""
    side: Number = 0
    """Id of the side stream, if the run settles a link: it has no bitmap. From level 6 on."""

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
