"""The memory that a node needs for a given size of the state. `docs/sizing.md` has an example."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

from ...common.units import GiB, MiB
from ...storage.numbers import Number

PROCESS_BYTES: Final = 72 * MiB
"""Memory of a busy node without its state and its batch cache."""
PEAK_FACTOR: Final = 1.3
"""Memory of a catch-up or a backup command, relative to a node with the same state."""
_BASE_SHARE_MAX: Final = 0.75
"""Largest share of a limit that is set aside, so that an oversized cache cannot refuse it all."""
_FULL_BUFFERS_LIMIT_BYTES: Final = GiB
"""Memory limit from which the buffers of background work have their full size."""
_BUFFER_SHARE_MIN: Final = 1 / 8
"""Smallest share of its full size that a buffer gets, so that the work still makes progress."""


class MemoryLimit(NamedTuple):
    """One node's memory limit, as it reports it to its peers."""

    limit_bytes: Number
    cache_bytes: Number

    @property
    def base_bytes(self) -> int:
        """Memory that the node needs at its peak with an empty state."""
        return int(PEAK_FACTOR * (PROCESS_BYTES + self.cache_bytes))

    @property
    def is_too_small(self) -> bool:
        """True if the process and a full cache leave hardly any room for the state."""
        return self.base_bytes > _BASE_SHARE_MAX * self.limit_bytes

    def needed_bytes(self, state_bytes: int) -> int:
        """Return the use of this limit by a state with the counted size `state_bytes`."""
        base_bytes = min(self.base_bytes, _BASE_SHARE_MAX * self.limit_bytes)
        return math.ceil(base_bytes + PEAK_FACTOR * state_bytes)

    def free_bytes(self, state_bytes: int) -> int:
        """Return what that state leaves of this limit; negative if it does not fit."""
        return self.limit_bytes - self.needed_bytes(state_bytes)


@dataclass(slots=True)
class BufferScale:
    """Sizes the buffers of background work in proportion to this node's memory limit."""

    limit_bytes: int | None = None
    """The limit; 0 or None if there is none. It may change at any time."""

    def apply(self, full_size: int) -> int:
        """Return this node's share of `full_size`, which is in bytes or items; at least 1."""
        limit_bytes = self.limit_bytes or _FULL_BUFFERS_LIMIT_BYTES
        share = min(limit_bytes / _FULL_BUFFERS_LIMIT_BYTES, 1.0)
        return math.ceil(full_size * max(share, _BUFFER_SHARE_MIN))


class Part(NamedTuple):
    """A part of the state whose size is counted."""

    things: str
    remedy: str


PARTS: Final[Mapping[str, Part]] = {
    "keys": Part(
        "idempotency keys",
        "keep keys for less time: `cute stream alter STREAM --config dedupe.window.ms=1h`",
    ),
    "streams": Part("streams and partitions", "delete unused streams: `cute stream rm 'PATTERN'`"),
    "segments": Part("segments", "trim streams or shorten their retention"),
    "groups": Part("consumer groups", "remove unused groups: `cute group rm NAME --idle 30d`"),
    "jobs": Part("open jobs", "add workers, or delay fewer jobs"),
    "producers": Part("producers", "create fewer clients, and reuse them"),
    "transactions": Part("transactions", "use fewer transactions, and commit open ones"),
    "tokens": Part("tokens", "revoke unused tokens: `cute token revoke NAME`"),
}
