"""The settings of a log (`LogConfig`), and its state as stored in a checkpoint (`LogState`)."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Annotated, Any, TypeAlias

import msgspec

from ..batches.batch import CHAIN_START
from ..numbers import Number
from ..segments.names import SegmentName
from ..segments.offset_index import POSITION_MAX
from ..segments.sealed import Compacted as Compacted

_Size: TypeAlias = Annotated[int, msgspec.Meta(ge=0, le=POSITION_MAX)]
Generation: TypeAlias = Annotated[int, msgspec.Meta(ge=1, le=10**18 - 1)]
_Hex: TypeAlias = Annotated[str, msgspec.Meta(pattern="^[0-9a-f]{32}$")]
Digest: TypeAlias = Annotated[
    bytes, msgspec.Meta(min_length=len(CHAIN_START), max_length=len(CHAIN_START))
]


@dataclass(frozen=True, slots=True)
class LogConfig:
    segment_bytes_max: int = 64 * 1024 * 1024
    """The size at which a segment is sealed, in bytes; a larger batch gets a segment of its own.

    A log opened without a checkpoint walks its last segment, so this bounds the time that takes.
    """
    index_interval_bytes: int = 4096
    """The bytes of batches per offset index entry; a read scans up to this many extra bytes."""

    def __post_init__(self) -> None:
        check_segment_bytes_max(self.segment_bytes_max)
        _refuse_text("index_interval_bytes", self.index_interval_bytes)
        if self.index_interval_bytes < 1:
            raise ValueError(
                f"index_interval_bytes: expected at least 1, got {self.index_interval_bytes}"
            )


def check_segment_bytes_max(segment_bytes_max: int) -> None:
    """Raise ValueError for a size that the offset index's 32-bit positions cannot express."""
    _refuse_text("segment_bytes_max", segment_bytes_max)
    if not 1 <= segment_bytes_max <= POSITION_MAX:
        raise ValueError(
            f"segment_bytes_max: expected 1 to {POSITION_MAX}, got {segment_bytes_max}"
        )


def _refuse_text(name: str, size: object) -> None:
    if isinstance(size, str):
        raise TypeError(f"{name}: expected bytes as an int, such as 64 * 1024 * 1024, got {size!r}")


class _PackedState(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    start: Number
    end: Number
    segments: tuple[tuple[Number, _Size], ...]
    compacted: tuple[tuple[Number, Generation, _Hex, _Hex], ...] = ()
    """The fields of each `Compacted`, digests in hex so that a state can be kept as JSON."""


@dataclass(frozen=True, slots=True)
class LogState:
    """The known-durable state of a log, for a checkpoint. The default is an empty log."""

    log_start_offset: int = 0
    log_end_offset: int = 0
    segments: tuple[tuple[int, int], ...] = ()
    """(base offset, bytes) of each segment, oldest first."""
    compacted: tuple[Compacted, ...] = ()
    """Details of the segments that compaction made."""

    def names(self) -> list[SegmentName]:
        """Return the name of each segment, oldest first."""
        generations = {each.base_offset: each.generation for each in self.compacted}
        return [SegmentName(base, generations.get(base, 0)) for base, _ in self.segments]

    def seams(self) -> dict[int, Compacted]:
        """Return the details of compacted segments, by the offset where each ends."""
        ends = [base for base, _ in self.segments[1:]]
        known = {each.base_offset: each for each in self.compacted}
        bases = (base for base, _ in self.segments)
        return {end: known[base] for base, end in zip(bases, ends, strict=False) if base in known}

    def to_list(self) -> list[Any]:
        """Return the state as nested lists, which msgpack and JSON can encode."""
        segments = [list(segment) for segment in self.segments]
        packed: list[Any] = [self.log_start_offset, self.log_end_offset, segments]
        if self.compacted:
            packed.append(
                [
                    [each.base_offset, each.generation, each.digest.hex(), each.bridge.hex()]
                    for each in self.compacted
                ]
            )
        return packed

    @classmethod
    def from_list(cls, packed: Sequence[object]) -> LogState:
        """Parse the output of `to_list`. Raises ValueError for invalid input."""
        try:
            state = msgspec.convert(packed, _PackedState)
        except msgspec.ValidationError as error:
            raise ValueError(f"invalid log state: {error}") from None
        start, end, segments = state.start, state.end, state.segments
        bases = [base for base, _ in segments]
        if start > end or any(low >= high for low, high in pairwise([*bases, end + 1])):
            raise ValueError("invalid log state: segments or bounds out of order")
        compacted = tuple(
            Compacted(base, generation, bytes.fromhex(digest), bytes.fromhex(bridge))
            for base, generation, digest, bridge in state.compacted
        )
        others = [each.base_offset for each in compacted]
        # The newest segment is what the next batch follows: it is never compacted.
        is_in_order = all(low < high for low, high in pairwise(others))
        if not is_in_order or not set(others) <= set(bases[:-1]):
            raise ValueError("invalid log state: compacted segments unknown or out of order")
        return cls(start, end, segments, compacted)
