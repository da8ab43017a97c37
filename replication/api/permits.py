"""Permits: a request's right to change the cluster, which ends with a term or when revoked."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from ..engine.batcher import PendingCommand
from ..errors import NoLeader, OutcomeUnknown

_REVOKED = "a later attempt of the same call has replaced this one"


class Permit:
    """The right to propose entries in one term."""

    __slots__ = ("is_revoked", "pending", "term")

    def __init__(self, term: int) -> None:
        self.term = term
        self.is_revoked = False
        self.pending: PendingCommand | None = None
        """The holder's newest command."""

    def revoke(self) -> None:
        """End the permit: nothing of its holder enters the log from now on."""
        self.is_revoked = True
        if self.pending is not None and not self.pending.proposed:
            self.pending.resolve(OutcomeUnknown(_REVOKED))

    def is_valid(self, term: int) -> bool:
        return term == self.term and not self.is_revoked


class Permits:
    """The permit of each task that needs one; other tasks propose freely.

    A context variable would not do: the engine's callbacks would inherit it from a request.
    """

    def __init__(self, current_term: Callable[[], int]) -> None:
        self._current_term = current_term
        self._by_task: dict[object, Permit] = {}

    @contextmanager
    def require(self, permit: Permit) -> Iterator[None]:
        """During the block, let the current task propose only while `permit` is valid."""
        task = asyncio.current_task()
        self._by_task[task] = permit
        try:
            yield
        finally:
            del self._by_task[task]
            permit.pending = None

    def check(self) -> Permit | None:
        """Return the current task's permit, if it needs one.

        Raises OutcomeUnknown if it was revoked, and NoLeader if its term has ended.
        """
        permit = self._by_task.get(asyncio.current_task()) if self._by_task else None
        if permit is None or permit.is_valid(self._current_term()):
            return permit
        if permit.is_revoked:
            raise OutcomeUnknown(_REVOKED)
        raise NoLeader("leadership was lost before the change began")
