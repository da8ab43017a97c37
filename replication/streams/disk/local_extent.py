"""The part of each stream that a node holds already, and need not fetch with a snapshot."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from cute_logger.storage.batches.batch import CHAIN_START
from cute_logger.storage.log.log import LogState
from cute_logger.storage.segments.names import SegmentName


@dataclass(frozen=True, slots=True)
class LocalExtent:
    """The part of a stream that this node already has in its segment files."""

    state: LogState
    digest: bytes
    """Digest of the log's newest batch."""
    chains: Mapping[int, bytes] = field(default_factory=dict)
    """Chain digest expected in the first fetched batch after a local segment, by offset."""

    @property
    def newest(self) -> bytes | None:
        """Digest of the log's newest batch; None if unknown because that batch is damaged."""
        is_known = self.digest != CHAIN_START or not self.state.log_end_offset
        return self.digest if is_known else None


def fetch_boundaries(wanted: LogState, local: LogState) -> list[int]:
    """Return the offsets in `wanted` where a local segment is followed by one to fetch."""
    here, ends, is_kept = segment_sizes(local), list[int](), False
    for name, size in segment_sizes(wanted).items():
        is_next_kept = here.get(name) == size
        if is_kept and not is_next_kept:
            ends.append(name.base_offset)
        is_kept = is_next_kept
    return ends


def segment_sizes(state: LogState) -> dict[SegmentName, int]:
    sizes = (size for _, size in state.segments)
    return dict(zip(state.names(), sizes, strict=True))
