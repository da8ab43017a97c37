"""The open producers of this process, whose records are reported if they can no longer be sent."""

from __future__ import annotations

import asyncio
import os
import sys
from collections import Counter
from collections.abc import Collection
from contextlib import suppress
from typing import Final, NamedTuple, Protocol

from ..blocking.process_end import Hooks, process_end
from ..blocking.stderr import write_line
from ..host.loggers import get_logger

_log = get_logger(__name__)

SURPLUS_MAX: Final = 100
"""Number of a client's open producers beyond one for each stream from which it warns."""
OPEN_MAX: Final = 1_000
"""Most open producers of a client without a warning: one for each partition of a large topic."""


class OpenProducer(Protocol):
    stream: str

    @property
    def _unacknowledged_count(self) -> int: ...

    def log_unseen(self) -> object: ...

    def _stop_lingering(self) -> None: ...

    def _log_unacknowledged(self, cause: str) -> None: ...


class _Owner(NamedTuple):
    process: int
    loop: asyncio.AbstractEventLoop


_owners: Final[dict[OpenProducer, _Owner]] = {}
"""The producers that have accepted a record, oldest first."""
_warned_workers: Final[set[int]] = set()


def add(producer: OpenProducer, loop: asyncio.AbstractEventLoop) -> None:
    with suppress(StopIteration, RuntimeError):  # it is empty, or another thread is changing it
        if next(reversed(_owners.values())).loop is not loop:
            report_stranded()
    _owners[producer] = _Owner(os.getpid(), loop)


def discard(producer: OpenProducer) -> None:
    _owners.pop(producer, None)


def _in_this_process() -> dict[OpenProducer, asyncio.AbstractEventLoop]:
    pid = os.getpid()
    owners = _owners.copy()
    return {producer: owner.loop for producer, owner in owners.items() if owner.process == pid}


def report_stranded() -> None:
    """Report and forget the producers whose event loop was closed, as after an async view."""
    for producer, loop in _in_this_process().items():
        if loop.is_closed() and _owners.pop(producer, None) is not None:
            producer._log_unacknowledged(
                "their event loop has ended: use the producer in `async with`, or use Client"
            )


def report_unclosed() -> None:
    """Report and forget all producers, when the process exits."""
    for producer in _in_this_process():
        discard(producer)
        producer.log_unseen()


def warn_if_many(producers: Collection[OpenProducer]) -> bool:
    """Warn and return True if an `AsyncClient` has so many producers that they seem to leak."""
    if len(producers) < SURPLUS_MAX:
        return False
    counts = Counter(producer.stream for producer in producers)
    if len(producers) - len(counts) < SURPLUS_MAX and len(producers) <= OPEN_MAX:
        return False
    _log.warning(
        "this client has %d open producers (stream %s has %d), and each stays in memory until it "
        "is closed: reuse one producer for each stream, or use it in `async with`",
        len(producers),
        *counts.most_common(1)[0],
    )
    return True


def warn_of_pool_task(stream: str) -> None:
    """Warn, once in each worker, that a task has left records for `stream` behind."""
    if os.getpid() not in _warned_workers:
        _warned_workers.add(os.getpid())
        # Not through `logging`, whose only handler may be a `LogHandler` in this same worker.
        write_line(
            sys.stderr,
            "cute_logger: a task of a multiprocessing.Pool has returned with unacknowledged "
            f"records for stream {stream}. They are sent if the pool ends with close() and join(), "
            "but can be lost if it is terminated, as by leaving `with Pool()`. To avoid that and "
            "this warning, call the producer's flush() in the task",
        )


def _check_pool_task() -> None:
    if os.getpid() not in _warned_workers:
        for producer in _in_this_process():
            if producer._unacknowledged_count:
                warn_of_pool_task(producer.stream)


def _stop_lingering() -> None:
    for producer, loop in _in_this_process().items():
        with suppress(RuntimeError):  # the loop is closed
            loop.call_soon_threadsafe(producer._stop_lingering)


def _report_before_kill() -> None:
    for producer in _in_this_process():
        producer._log_unacknowledged(
            "the server is ending this process: close the producer when the application shuts down"
        )


process_end.producers["asynchronous"] = Hooks(
    after_task=_check_pool_task,
    on_stop_signal=_stop_lingering,
    before_kill=_report_before_kill,
    finish=report_unclosed,
)
