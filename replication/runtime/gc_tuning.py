"""Tunes Python's garbage collector in a node's own process, from `tune_collector` on.

A node inside another program, such as a test, leaves that program's collector alone.

A full collection visits every object and stops all threads: 0.4 s with 20,000 streams. So the
survivors of a slow one are frozen, and later ones skip them. Frozen objects are still freed by
reference counting. Only cycles among them remain, until a rare collection includes them again.
That one cannot be divided, so a node with a large state runs it only on evidence of a leak.
"""

from __future__ import annotations

import gc
import sys
from collections.abc import Mapping
from time import monotonic, thread_time
from typing import Final, NamedTuple

SLOW_S: Final = 0.04
"""CPU time of a full collection above which its survivors are frozen."""
GROWTH: Final = 1.5
THAW_S_MIN: Final = 600.0
THAW_S_MAX: Final = 86_400.0
"""Frozen objects are collected after `THAW_S_MIN` if there are `GROWTH` times as many objects as
the state explains; with a small state, also after `THAW_S_MAX`."""
SMALL_STATE_BYTES: Final = 20 << 20
"""Counted size up to which a collection of all objects is short: about 2,000 streams."""
OBJECT_BYTES: Final = 80
"""Counted size of the state for each of its objects; a low estimate."""
REQUEST_OBJECTS: Final = 40
"""Approximate number of objects that the garbage collector tracks for a request in flight."""
_PACED_CONNECTIONS_MAX: Final = 300
_FULL: Final = 2

_threshold: int | None = None
"""The collector's threshold without connections; None before `tune_collector`."""
_state_bytes = 0


def tune_collector() -> None:
    """Tune the collector from now on; the process must run nothing but one node."""
    global _threshold
    _threshold = gc.get_threshold()[0]
    gc.callbacks.append(ShortCollections())


def set_threshold(connections: int) -> None:
    """Let one request per connection be in flight without triggering a collection.

    A collection starts when the number of objects has grown by the threshold. Requests begin and
    end in groups, so at the default each would be scanned, and none would be garbage.
    """
    if _threshold is not None:
        gc.set_threshold(_threshold + REQUEST_OBJECTS * min(connections, _PACED_CONNECTIONS_MAX))


def set_state_size(size_bytes: int) -> None:
    """Record the counted size of the replicated tables that consist of small objects."""
    global _state_bytes
    _state_bytes = size_bytes


class _Freeze(NamedTuple):
    at: float
    object_count: int
    state_bytes: int


class ShortCollections:
    """A callback for `gc.callbacks`."""

    def __init__(self) -> None:
        self._began_s = 0.0
        self._is_thawed = False
        self._frozen: _Freeze | None = None
        """The first freeze since all objects were collected."""

    def __call__(self, phase: str, info: Mapping[str, int]) -> None:
        if info["generation"] != _FULL:
            return
        if phase == "start":
            self._began_s, self._is_thawed = thread_time(), self._is_thaw_due()
            if self._is_thawed:
                gc.unfreeze()
        elif self._is_thawed or thread_time() - self._began_s > SLOW_S:
            gc.freeze()
            if self._is_thawed or self._frozen is None:
                self._frozen = _Freeze(monotonic(), sys.getallocatedblocks(), _state_bytes)

    def _is_thaw_due(self) -> bool:
        if self._frozen is None:
            return False
        age_s = monotonic() - self._frozen.at
        if age_s >= THAW_S_MAX and _state_bytes <= SMALL_STATE_BYTES:
            return True
        added_bytes = max(0, _state_bytes - self._frozen.state_bytes)
        expected_count = self._frozen.object_count + added_bytes // OBJECT_BYTES
        return age_s >= THAW_S_MIN and sys.getallocatedblocks() >= GROWTH * expected_count
