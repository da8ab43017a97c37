"""The appends of one iteration of the event loop, which go to the replica as one *vector*."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Final, TypeAlias

from cute_logger.replication.errors import NotReady
from cute_logger.replication.model.types import Append, Receipt

from ..context import Context
from ..problems import Problem

TIMEOUT_SPREAD_S: Final = 0.02
"""Amount by which the timeouts of one vector's appends may differ from the first one's."""

Outcome: TypeAlias = Receipt | Exception


class VectorBuilder[T]:
    """One protocol's next vector. Each append comes with a *call*, which stands for its request.

    `respond(calls, outcomes)` gets every call once, with the others that end at the same time.
    """

    def __init__(
        self, context: Context, respond: Callable[[list[T], Sequence[Outcome]], None]
    ) -> None:
        self._context = context
        self._respond = respond
        self.calls: list[T] = []
        self._appends: list[Append] = []
        self._timeout_s = 0.0

    def add(self, append: Append, timeout_s: float, call: T) -> None:
        """Add an append to the vector. Raises Problem `not_ready`."""
        if self.calls and not 0 <= self._timeout_s - timeout_s <= 2 * TIMEOUT_SPREAD_S:
            self._submit()
        if not self.calls:
            writes = self._context.live_replica().writes
            asyncio.get_running_loop().call_soon(self._submit)
            writes.wake()  # the engine's iteration follows the submission without a poll between
            self._timeout_s = timeout_s + TIMEOUT_SPREAD_S
        self.calls.append(call)
        self._appends.append(append)

    def _submit(self) -> None:
        calls, appends = self.calls, self._appends
        if not calls:
            return
        self.calls, self._appends = [], []

        def respond(at: int, outcomes: Sequence[Outcome]) -> None:
            self._respond(calls[at : at + len(outcomes)], outcomes)

        try:
            replica = self._context.live_replica()
            replica.status.check_voters_joined()
        except (Problem, NotReady) as refusal:
            respond(0, [refusal] * len(calls))
        else:
            replica.writes.submit_appends(appends, respond, timeout_s=self._timeout_s)


def respond_to_callbacks(
    callbacks: list[Callable[[Outcome], None]], outcomes: Sequence[Outcome]
) -> None:
    """Respond to calls that are callbacks."""
    for callback, outcome in zip(callbacks, outcomes, strict=True):
        callback(outcome)
