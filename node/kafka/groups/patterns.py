"""Subscriptions by regular expression: the topics that a pattern matches, at a bounded cost.

Patterns have RE2's syntax and must match a whole name, as in Kafka. RE2 never backtracks, so the
time for one name is bounded by the compiled pattern's size.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import Final

from ....common.units import KiB
from ...requests.admission.access import Caller
from ...requests.admission.context import Context
from ..partitions import SYSTEMS
from ..protocol.errors import INVALID_REGULAR_EXPRESSION, Refusal

PATTERN_CHARS_MAX: Final = 4096
MATCH_S_MAX: Final = 1.0
"""Maximum CPU time to match one pattern against all topics."""
_SLICE_S: Final = 0.005
_PROGRAM_BYTES_MAX: Final = 256 * KiB
_CACHED_MAX: Final = 500


class Patterns:
    """Matches patterns against the topics, and caches the results until the topics change."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._cache: dict[tuple[str, Caller], tuple[object, tuple[str, ...]]] = {}
        """The version of the topics, and the matching ones."""
        self._slice = asyncio.Lock()
        """Allows one time slice per iteration of the event loop, however many clients wait."""

    async def topics(self, pattern: str, caller: Caller) -> tuple[str, ...]:
        """Return the matching topics that the caller may read. Raises Refusal."""
        if not pattern:
            return ()
        store = self._context.live_replica().group_metadata
        version, matched = self._cache.get((pattern, caller), (None, ()))
        if version != store.topics_version:
            version, names = store.topics_version, store.topic_names()
            matched = await self._match(pattern, names, caller)
            if len(self._cache) >= _CACHED_MAX:
                del self._cache[next(iter(self._cache))]
            self._cache[pattern, caller] = version, matched
        return matched

    async def _match(self, pattern: str, names: list[str], caller: Caller) -> tuple[str, ...]:
        matched, spent_s = [], 0.0
        async with self._slice:
            await asyncio.sleep(0)
            matches = _compile(pattern)
        while names:
            if spent_s > MATCH_S_MAX:
                raise _invalid(f"matching all topics exceeds {MATCH_S_MAX} s of CPU time")
            async with self._slice:
                await asyncio.sleep(0)
                began = time.thread_time()
                while names and time.thread_time() - began < _SLICE_S:
                    name = names.pop()
                    if name not in SYSTEMS and matches(name) and caller.may("read", stream=name):
                        matched.append(name)
                spent_s += time.thread_time() - began
        return tuple(sorted(matched))


def _compile(pattern: str) -> Callable[[str], object]:
    import re2

    if len(pattern) > PATTERN_CHARS_MAX:
        raise _invalid(f"expected at most {PATTERN_CHARS_MAX} characters, got {len(pattern)}")
    options = re2.Options()
    options.max_mem, options.never_capture, options.log_errors = _PROGRAM_BYTES_MAX, True, False
    try:
        matches: Callable[[str], object] = re2.compile(pattern, options).fullmatch
    except re2.error as error:
        reason = error.args[0]
        raise _invalid(
            reason.decode(errors="replace") if isinstance(reason, bytes) else reason
        ) from None
    return matches


def _invalid(reason: str) -> Refusal:
    return Refusal(INVALID_REGULAR_EXPRESSION, f"invalid subscription pattern: {reason}")
