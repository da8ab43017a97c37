"""Subscriptions by regular expression: the topics that a pattern matches, at a bounded cost.

Patterns have RE2's syntax and must match a whole name, as in Kafka. RE2 never backtracks, so the
time for one name is bounded by the compiled pattern's size.
"""

from __future__ import annotations

import asyncio
import time
from collections import OrderedDict
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Final

from ....common.units import KiB, MiB
from ....replication.api.group_metadata import TopicsVersion
from ...requests.admission.access import Caller
from ...requests.context import Context
from ..partitions import SYSTEMS
from ..protocol.errors import INVALID_REGULAR_EXPRESSION, Refusal

PATTERN_CHARS_MAX: Final = 4096
MATCH_S_MAX: Final = 1.0
"""Maximum CPU time to match one pattern against all topics."""
_SLICE_S: Final = 0.005
_PROGRAM_BYTES_MAX: Final = 256 * KiB
_CACHE_BYTES_MAX: Final = 16 * MiB


@dataclass(slots=True)
class _Result:
    """The topics that a pattern matched for one caller."""

    version: TopicsVersion | None = None
    topics: tuple[str, ...] = ()
    size: int = 0
    """Bytes counted against the cache's limit; the names belong to the streams."""
    updating: asyncio.Lock = field(default_factory=asyncio.Lock)


class Patterns:
    """Matches patterns against the topics. Results are cached, so only new topics are matched."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._cache = OrderedDict[tuple[str, Caller], _Result]()
        """The least recently used result comes first."""
        self._cache_bytes = 0
        self._slice = asyncio.Lock()
        """Allows one time slice per iteration of the event loop, however many clients wait."""

    async def topics(self, pattern: str, caller: Caller) -> tuple[str, ...]:
        """Return the matching topics that the caller may read. Raises Refusal."""
        if not pattern:
            return ()
        _check_length(pattern)
        store, key = self._context.live_replica().group_metadata, (pattern, caller)
        result = self._cache.get(key) or _Result()
        self._cache_result(key, result)
        async with result.updating:
            if result.version != (version := store.topics_version):
                new = await self._match(
                    pattern,
                    store.topic_names(result.version),
                    lambda name: name not in SYSTEMS and caller.may("read", stream=name),
                )
                topics = store.existing_topics(result.topics)
                if new or len(topics) != len(result.topics):
                    result.topics = tuple(dict.fromkeys(sorted(topics + new)))
                result.version = version
                self._cache_result(key, result)
        return result.topics

    async def match(self, pattern: str, names: Iterable[str]) -> list[str]:
        """Return those of `names` that match, in any order and uncached. Raises Refusal."""
        _check_length(pattern)
        return await self._match(pattern, list(names), lambda name: True)

    def _cache_result(self, key: tuple[str, Caller], result: _Result) -> None:
        if (former := self._cache.pop(key, None)) is not None:
            self._cache_bytes -= former.size
        result.size = KiB + len(key[0].encode()) + 8 * len(result.topics)
        self._cache[key] = result
        self._cache_bytes += result.size
        while self._cache_bytes > _CACHE_BYTES_MAX:
            self._cache_bytes -= self._cache.popitem(last=False)[1].size

    async def _match(
        self, pattern: str, names: list[str], is_visible: Callable[[str], bool]
    ) -> list[str]:
        matched, spent_s = [], 0.0
        async with self._slice:
            await asyncio.sleep(0)
            matches = _compile(pattern)
        while names:
            if spent_s > MATCH_S_MAX:
                raise _invalid_pattern_refusal(
                    f"matching all topics exceeds {MATCH_S_MAX} s of CPU time"
                )
            async with self._slice:
                await asyncio.sleep(0)
                began = time.thread_time()
                while names and time.thread_time() - began < _SLICE_S:
                    name = names.pop()
                    if matches(name) and is_visible(name):
                        matched.append(name)
                spent_s += time.thread_time() - began
        return matched


def _check_length(pattern: str) -> None:
    if len(pattern) > PATTERN_CHARS_MAX:
        raise _invalid_pattern_refusal(
            f"expected at most {PATTERN_CHARS_MAX} characters, got {len(pattern)}"
        )


def _compile(pattern: str) -> Callable[[str], object]:
    try:
        import re2
    except ImportError:
        raise _invalid_pattern_refusal(
            "the leader cannot match patterns: pip install google-re2 there"
        ) from None
    options = re2.Options()
    options.max_mem, options.never_capture, options.log_errors = _PROGRAM_BYTES_MAX, True, False
    try:
        matches: Callable[[str], object] = re2.compile(pattern, options).fullmatch
    except re2.error as error:
        reason = error.args[0]
        raise _invalid_pattern_refusal(
            reason.decode(errors="replace") if isinstance(reason, bytes) else reason
        ) from None
    return matches


def _invalid_pattern_refusal(reason: str) -> Refusal:
    return Refusal(INVALID_REGULAR_EXPRESSION, f"invalid subscription pattern: {reason}")
