"""Compares the state's counted size with the members' memory limits.

Every member holds the whole state, so the voter with the least room decides. A learner's limit
causes only a warning. A silent member counts with the limit that it last reported, since it has to
start again.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping

from ....common.health.status import MEMORY_LIMIT
from ....common.units import approx_size
from ...errors import LimitReached
from ...model.limits import NEAR, LimitUse
from ...model.memory import PARTS, BufferScale, MemoryLimit
from ...streams.disk.work_context import WorkContext
from ..health.reports import Reports
from .state_size import StateSize

logger = logging.getLogger(__name__)


class MemoryBudget:
    """The room that the state has left. `api/memory_refusals.py` says which commands need any."""

    def __init__(self, context: WorkContext, reports: Reports, buffer_scale: BufferScale) -> None:
        """`buffer_scale` is kept at this node's limit."""
        self._context = context
        self._reports = reports
        self._buffer_scale = buffer_scale
        self.size = StateSize(context.machine)
        self.is_exhausted = False
        """True if the state did not fit at the last poll; writes check nothing else until then."""
        self.reconfigure()

    def reconfigure(self) -> None:
        """Adopt this node's limit: its setting, or else what the system allows."""
        limits = self._context.limits
        limit_bytes = limits.memory_limit_bytes
        if limit_bytes is None:
            limit_bytes = self._context.measures.system_memory_bytes
        limit = MemoryLimit(limit_bytes, limits.cache_bytes) if limit_bytes else None
        self._reports.set_memory_limit(limit)
        self._buffer_scale.limit_bytes = limit_bytes
        if limit is not None and limit.is_too_small:
            logger.warning(
                "the memory limit leaves too little room beside the process and `cache_bytes`",
                extra={"limit_bytes": limit.limit_bytes, "base_bytes": limit.base_bytes},
            )
        self.poll()

    def poll(self) -> None:
        # A follower does not count. Once it leads, it checks every write until its next poll.
        self.is_exhausted = not self._context.core.is_leader or not self.has_room()

    def has_room(self, more_bytes: int = 0) -> bool:
        """Return whether all voters can hold the state, and `more_bytes` of counted size."""
        state_bytes = self.size.total() + more_bytes
        return all(limit.free_bytes(state_bytes) > 0 for limit in self._voter_limits().values())

    def refusal(self, refused: str, more_bytes: int = 0) -> LimitReached:
        """Return the error for `refused`, for which there is no room. It names no other stream."""
        parts = self.size.parts()
        node, limit = _tightest(self._voter_limits())
        need = _describe_need(node, limit, sum(parts.values()) + more_bytes)
        return LimitReached(
            f"not enough memory for {refused}: {need}; {_describe_remedy(parts)}",
            limit=MEMORY_LIMIT,
            limit_count=limit.limit_bytes,
        )

    def why_promotion_stops_growth(self, learner: str) -> str | None:
        """Describe the learner's lack of memory, if it has no room while all voters have some."""
        limit = self._reports.current_memory_limit(learner)
        state_bytes = self.size.total()
        if limit is None or limit.free_bytes(state_bytes) > 0 or not self.has_room():
            return None
        return _describe_need(learner, limit, state_bytes)

    def usage(self) -> LimitUse | None:
        """Return the use of the limit that matters most; None if no member has one.

        That is the deciding voter's if it is nearly used, and otherwise the tightest member's.
        """
        limits = self._reports.memory_limits()
        if not limits:
            return None
        parts = self.size.parts()
        state_bytes = sum(parts.values())
        warnings = dict(self._warnings(state_bytes))
        if warnings:
            limit = limits[next(iter(warnings))]
            detail = "; ".join([*warnings.values(), _describe_remedy(parts)])
        else:
            _, limit = _tightest(limits)
            detail = ""
        stream = self.size.largest_key_table if _largest(parts) == "keys" else None
        owner = {} if stream is None else {"stream": stream}
        needed_bytes = limit.needed_bytes(state_bytes)
        return LimitUse(MEMORY_LIMIT, needed_bytes, limit.limit_bytes, owner, detail)

    def _warnings(self, state_bytes: int) -> Iterator[tuple[str, str]]:
        """Yield the deciding voter and then the learners, with a warning, if they need one."""
        voters = self._voter_limits()
        if voters:
            node, limit = _tightest(voters)
            if _is_near(limit, state_bytes):
                when = "will soon be" if limit.free_bytes(state_bytes) > 0 else "are"
                need = _describe_need(node, limit, state_bytes)
                yield node, f"new streams, groups and idempotency keys {when} refused: {need}"
        for node, limit in _by_room(self._reports.memory_limits()):
            if node not in voters and _is_near(limit, state_bytes):
                need = _describe_need(node, limit, state_bytes)
                yield node, f"a learner may run out of memory: {need}"

    def _voter_limits(self) -> dict[str, MemoryLimit]:
        voters = self._context.core.members.newest.voters()
        limits = self._reports.memory_limits()
        return {node: limit for node, limit in limits.items() if node in voters}


def _is_near(limit: MemoryLimit, state_bytes: int) -> bool:
    return limit.needed_bytes(state_bytes) >= NEAR * limit.limit_bytes


def _by_room(limits: Mapping[str, MemoryLimit]) -> list[tuple[str, MemoryLimit]]:
    """Return the nodes with their limits, the one with the least room first."""
    nodes = sorted(limits, key=lambda node: (limits[node].free_bytes(0), node))
    return [(node, limits[node]) for node in nodes]


def _tightest(limits: Mapping[str, MemoryLimit]) -> tuple[str, MemoryLimit]:
    return _by_room(limits)[0]


def _largest(parts: Mapping[str, int]) -> str:
    return max(parts, key=parts.__getitem__)


def _describe_need(node: str, limit: MemoryLimit, state_bytes: int) -> str:
    return (
        f"{node} needs {approx_size(limit.needed_bytes(state_bytes))} of memory, and its"
        f" `memory_limit` is {approx_size(limit.limit_bytes)}"
    )


def _describe_remedy(parts: Mapping[str, int]) -> str:
    largest = _largest(parts)
    return (
        f"{PARTS[largest].things} use the most, {approx_size(parts[largest])}. Add memory, or"
        f" {PARTS[largest].remedy}"
    )
