"""Notes on a program that stops waiting for a producer, which goes on with its retries.

To that program the outcome is unknown, although no call has failed. Like `client_watch.py`, this
module imports nothing of the client.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from types import ModuleType
from typing import Any, Final

from .request_fault import LOSSES, FaultList, Note

PRODUCER_MODULE: Final = "cute_logger.client.producer.producer"


def producer_hooks(module: ModuleType, faults: FaultList) -> list[tuple[Any, str, Any]]:
    """Return the attributes to replace, each with its owner, name and new value."""
    from asyncio import CancelledError, Future

    producer = module.BatchingProducer
    true_drain = producer._drain
    true_remove_listener = module.SentFuture._remove_listener

    def remove_listener(future: Any, key: object) -> Any:
        if not future.done():
            _note_abandoned_wait(faults)
        return true_remove_listener(future, key)

    @wraps(true_drain)
    async def drain(self: Any) -> None:
        try:
            await true_drain(self)
        except CancelledError:
            _note_abandoned_wait(faults)
            raise

    def note_if_cancelled(future: Future[Any]) -> None:
        if future.cancelled():
            _note_abandoned_wait(faults)

    def watched(true_send: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(true_send)
        async def send(*args: Any, **options: Any) -> Any:
            future = await true_send(*args, **options)
            future.add_done_callback(note_if_cancelled)
            return future

        return send

    return [
        (module.SentFuture, "_remove_listener", remove_listener),
        (producer, "_drain", drain),
        (producer, "send", watched(producer.send)),
        (producer, "send_many", watched(producer.send_many)),
    ]


def _note_abandoned_wait(faults: FaultList) -> None:
    for fault in faults.load_active():
        if fault.kind in LOSSES and fault.notes(Note.CALL_BEGAN) - fault.notes(Note.CALL_SUCCEEDED):
            fault.note(Note.NOTICED)
