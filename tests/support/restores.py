"""Interference with the requests of `cute backup restore-stream`, when it runs in this process."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from itertools import count
from unittest import mock

from cute_logger.client.api.backups import BackupCalls, RestoreStep


@contextmanager
def before_each_step(act: Callable[[RestoreStep], Coroutine[None, None, object]]) -> Iterator[None]:
    """Await `act` before each request of a restore, on the test's event loop."""
    restore, loop = BackupCalls.restore, asyncio.get_running_loop()

    async def act_and_send(calls: BackupCalls, step: RestoreStep, body: bytes) -> object:
        await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(act(step), loop))
        return await restore(calls, step, body)

    with mock.patch.object(BackupCalls, "restore", act_and_send):
        yield


@contextmanager
def interrupted_restore(number: int, *, is_stored: bool = False) -> Iterator[None]:
    """Fail the request with this number, either before or after it has taken effect."""
    restore, numbers = BackupCalls.restore, count()

    async def send_or_fail(calls: BackupCalls, step: RestoreStep, body: bytes) -> object:
        if next(numbers) != number:
            return await restore(calls, step, body)
        if is_stored:
            await restore(calls, step, body)
        raise OSError("broken off")

    with mock.patch.object(BackupCalls, "restore", send_or_fail):
        yield
