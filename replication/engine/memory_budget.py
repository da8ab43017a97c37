"""Compares the state's counted size with the members' memory limits.

Every member holds the whole state, so the one with the least room decides, even a learner. A silent
member counts with the limit that it last reported, since it has to start again.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping

from ...common.health.status import MEMORY_LIMIT
from ...common.units import approx_size
from ..errors import LimitReached
from ..model.limits import NEAR, LimitUse
from ..model.memory import PARTS, MemoryLimit
from ..streams.disk.work_context import WorkContext
from .reports import Reports
from .state_size import StateSize

logger = logging.getLogger(__name__)


class MemoryBudget:
    """The room that the state has left. `api/growth.py` decides which commands need any."""

    def __init__(self, context: WorkContext, reports: Reports) -> None:
        self._context = context
        self._reports = reports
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
        """Return whether all members can hold the state, and `more_bytes` of counted size."""
        state_bytes = self.size.total() + more_bytes
        limits = self._reports.memory_limits().values()
        return all(limit.free_bytes(state_bytes) > 0 for limit in limits)

    def refusal(self, refused: str, more_bytes: int = 0) -> LimitReached:
        """Return the error for `refused`, for which there is no room. It names no other stream."""
        parts = self.size.parts()
        node, limit = _tightest(self._reports.memory_limits())
        needed_bytes = limit.needed_bytes(sum(parts.values()) + more_bytes)
        return LimitReached(
            f"not enough memory for {refused}: {_describe(node, limit, needed_bytes, parts)}",
            limit=MEMORY_LIMIT,
            limit_count=limit.limit_bytes,
        )

    def usage(self) -> LimitUse | None:
        """Return the use of the deciding member's limit; None if no member has one."""
        limits = self._reports.memory_limits()
        if not limits:
            return None
        parts = self.size.parts()
        node, limit = _tightest(limits)
        needed_bytes = limit.needed_bytes(sum(parts.values()))
        detail = ""
        if needed_bytes >= NEAR * limit.limit_bytes:
            when = "are" if needed_bytes >= limit.limit_bytes else "will soon be"
            cause = _describe(node, limit, needed_bytes, parts)
            detail = f"new streams, groups and idempotency keys {when} refused: {cause}"
        stream = self.size.largest_key_table if _largest(parts) == "keys" else None
        owner = {} if stream is None else {"stream": stream}
        return LimitUse(MEMORY_LIMIT, needed_bytes, limit.limit_bytes, owner, detail)


def _tightest(limits: Mapping[str, MemoryLimit]) -> tuple[str, MemoryLimit]:
    node = min(sorted(limits), key=lambda node: limits[node].free_bytes(0))
    return node, limits[node]


def _largest(parts: Mapping[str, int]) -> str:
    return max(parts, key=parts.__getitem__)


def _describe(node: str, limit: MemoryLimit, needed_bytes: int, parts: Mapping[str, int]) -> str:
    largest = _largest(parts)
    return (
        f"{node} needs {approx_size(needed_bytes)} of memory, and its `memory_limit` is"
        f" {approx_size(limit.limit_bytes)}; {PARTS[largest].things} use the most,"
        f" {approx_size(parts[largest])}. Add memory, or {PARTS[largest].remedy}"
    )
