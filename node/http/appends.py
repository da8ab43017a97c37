"""The HTTP appends of one iteration of the event loop, which go to the replica as one vector."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Sequence
from functools import partial

from ...replication.api.writes import Writes
from ...replication.model.types import Append, Receipt
from ..requests.admission.context import Context

logger = logging.getLogger(__name__)


class Appends:
    """A gatherer of appends by timeout, since those of a vector share their deadline."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._loop = asyncio.get_running_loop()
        self._vectors: dict[float, tuple[list[Append], list[asyncio.Future[Receipt]]]] = {}

    def append(self, append: Append, timeout_s: float) -> Awaitable[Receipt]:
        """Like `Writes.append`, except that cancelling does not withdraw a queued append."""
        if append.conditions:
            return self._context.live_replica().writes.append(append, timeout_s=timeout_s)
        if timeout_s not in self._vectors:
            writes = self._context.live_replica().writes
            self._vectors[timeout_s] = [], []
            self._loop.call_soon(self._submit, writes, timeout_s)
            writes.wake()  # the engine's iteration follows the submission without a poll between
        appends, futures = self._vectors[timeout_s]
        future: asyncio.Future[Receipt] = asyncio.Future(loop=self._loop)
        appends.append(append)
        futures.append(future)
        return future

    def _submit(self, writes: Writes, timeout_s: float) -> None:
        appends, futures = self._vectors.pop(timeout_s)
        try:
            writes.submit_appends(appends, partial(_resolve, futures), timeout_s=timeout_s)
        except Exception as error:  # a bug, which must not leave the requests waiting
            logger.exception("submitting appends failed")
            _resolve(futures, 0, [error] * len(futures))


def _resolve(
    futures: list[asyncio.Future[Receipt]], at: int, outcomes: Sequence[Receipt | Exception]
) -> None:
    for future, outcome in zip(futures[at : at + len(outcomes)], outcomes, strict=True):
        if future.done():
            pass
        elif isinstance(outcome, Exception):
            future.set_exception(outcome.with_traceback(None))  # its frames refer to `futures`
        else:
            future.set_result(outcome)
