"""Transactions below feature level 11, which have at most 100 commits.

A consumer then commits its records in steps, each of which is a cut in their order. So after a
crash, its successor still repeats no record without the later ones.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import batched
from math import inf
from time import monotonic
from typing import Any

from ...common.transactions import COMMITS_MAX, OLDER_COMMITS_MAX
from ..errors import InvalidRequest, Refused
from ..protocol import wire
from ..record import Record
from ..transport.caller import ClusterCaller
from ..transport.calls.call import Call
from ..transport.calls.retry import Attempts

_LEVEL = 11
_RECHECK_S = 30.0
"""Shortest interval between two requests for the feature level."""


def with_needed_level(refusal: Refused, commit_count: int) -> Refused:
    """Return a transaction's refusal, which names the level if that would allow its commits."""
    is_count = isinstance(refusal, InvalidRequest) and refusal.facts.get("field") == "commits"
    if not (is_count and OLDER_COMMITS_MAX < commit_count <= COMMITS_MAX):
        return refusal
    return InvalidRequest(
        f"commits: expected at most {OLDER_COMMITS_MAX} below feature level {_LEVEL},"
        f" got {commit_count}",
        facts=refusal.facts,
        request_id=refusal.request_id,
    )


class CommitLimit:
    """One consumer's knowledge of whether a transaction can cover all its partitions."""

    def __init__(
        self, caller: ClusterCaller, new_attempts: Callable[[float | None], Attempts]
    ) -> None:
        self._caller = caller
        self._new_attempts = new_attempts
        self.applies = False
        """True if the topic has more partitions than a transaction may have commits."""
        self._is_lifted = False
        self._checked_at = -inf

    async def refresh(self, partition_count: int) -> None:
        """Update `applies`. Raises the errors of a read."""
        if self._is_lifted or partition_count <= OLDER_COMMITS_MAX:
            return
        self.applies = True
        if monotonic() >= self._checked_at + _RECHECK_S:
            call = Call("GET", wire.build_path("v1", "cluster"))
            level = await self._caller.call(call, self._new_attempts(None), _level_from)
            self._checked_at, self._is_lifted = monotonic(), level >= _LEVEL
            self.applies = not self._is_lifted

    def parts(self, offsets: dict[str, int]) -> list[dict[str, int]]:
        """Split offsets by partition into the parts that one transaction can commit."""
        size = OLDER_COMMITS_MAX if self.applies else COMMITS_MAX
        return [*map(dict, batched(offsets.items(), size, strict=False))]


def _level_from(status: Any) -> int:
    return int(status.get("feature_level") or 0)


def steps(partitions: Iterable[tuple[int, str]]) -> Iterator[int]:
    """Yield the count of each record before which a transaction has to end.

    `partitions` has the count before each record, and its partition.
    """
    covered: set[str] = set()
    for count, partition in partitions:
        covered.add(partition)
        if len(covered) > OLDER_COMMITS_MAX:
            yield count
            covered = {partition}


def batch_size(records: Sequence[Record]) -> int:
    """Return how many of the first `records` one transaction can mark as done."""
    return next(steps(enumerate(record.stream for record in records)), len(records))
