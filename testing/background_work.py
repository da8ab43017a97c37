"""Detection of tasks and threads that a program starts for a record, and does not wait for.

Quick work of that kind ends before the commit reaches a node, so `kill_at="commit"` loses nothing.
"""

from __future__ import annotations

import asyncio
import os
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import wraps
from typing import Any, Final

from .request_fault import Note, RequestFault

HOLD_S: Final = 0.1
"""Longest delay of work in another thread, which would otherwise end before anyone looks.

It applies to one record in each process, and ends when the program asks for a result.
"""
_STANDARD_LIBRARY: Final = os.path.dirname(threading.__file__)


@dataclass
class _Handling:
    """The work that a thread or task has started for its current record."""

    is_released: threading.Event = field(default_factory=threading.Event)
    started: list[tuple[str, Callable[[], bool]]] = field(default_factory=list)
    """The name of each piece of work, and a function that returns whether it is done."""
    held_until: float = 0.0

    def hold(self, work: Callable[..., Any]) -> Callable[..., Any]:
        """Return `work`, delayed until the record is done."""
        if self.is_released.is_set():
            return work
        self.held_until = self.held_until or time.monotonic() + HOLD_S

        def held(*args: Any, **options: Any) -> Any:
            self.is_released.wait(self.held_until - time.monotonic())
            return work(*args, **options)

        return held

    def release_before(self, wait: Callable[..., Any]) -> Callable[..., Any]:
        def releasing(*args: Any, **options: Any) -> Any:
            self.is_released.set()
            return wait(*args, **options)

        return releasing


class BackgroundWork:
    """A watch over all ways to start work; creating it patches them for the whole process."""

    def __init__(self, fault: RequestFault) -> None:
        self._fault = fault
        self._handlings: dict[object, _Handling] = {}
        self._has_held = False
        for owner, name, hook in (
            (asyncio.BaseEventLoop, "create_task", _create_task),
            (ThreadPoolExecutor, "submit", _submit),
            (threading.Thread, "start", _start_thread),
        ):
            setattr(owner, name, self._during_records(getattr(owner, name), hook))

    def begin_record(self) -> None:
        if self._fault.is_active:
            handling = self._handlings[_task_or_thread()] = _Handling()
            if self._has_held:
                handling.is_released.set()

    def end_record(self) -> None:
        """Note the work that is unfinished, just before the record can be committed."""
        handling = self._handlings.pop(_task_or_thread(), None)
        if handling is None:
            return
        unfinished = [name for name, is_done in handling.started if not is_done()]
        for name in unfinished:
            self._fault.note(Note.BACKGROUND_WORK, name)
        handling.is_released.set()
        self._has_held |= bool(handling.held_until)
        if unfinished and handling.held_until:
            # The work gets back the time that it has lost, so that the test's outcome is the same.
            time.sleep(HOLD_S - max(0.0, handling.held_until - time.monotonic()))

    def _during_records(
        self, start: Callable[..., Any], hook: Callable[..., Any]
    ) -> Callable[..., Any]:
        @wraps(start)
        def hooked(*args: Any, **options: Any) -> Any:
            handling = self._handlings.get(_task_or_thread())
            if handling is None or not _is_started_by_application():
                return start(*args, **options)
            return hook(handling, start, *args, **options)

        return hooked


def _create_task(handling: _Handling, create: Any, /, *args: Any, **options: Any) -> Any:
    task = create(*args, **options)
    name = f"the task {_name_of(task.get_coro())}"
    handling.started.append((name, lambda: task.done() or task.cancelling()))
    return task


def _submit(
    handling: _Handling, submit: Any, pool: Any, work: Any, /, *args: Any, **options: Any
) -> Any:
    future = submit(pool, handling.hold(work), *args, **options)
    handling.started.append((f"{_name_of(work)} in a thread pool", future.done))
    future.result = handling.release_before(future.result)
    return future


def _start_thread(handling: _Handling, start: Any, thread: Any) -> None:
    if not isinstance(thread, threading.Timer):  # usually a watchdog, which is cancelled
        thread.run = handling.hold(thread.run)
        thread.join = handling.release_before(thread.join)
        handling.started.append((thread.name, lambda: not thread.is_alive()))
    start(thread)


def _name_of(work: object) -> str:
    return getattr(work, "__qualname__", type(work).__name__)


def _task_or_thread() -> object:
    try:
        return asyncio.current_task() or threading.get_ident()
    except RuntimeError:  # no event loop is running
        return threading.get_ident()


def _is_started_by_application() -> bool:
    """Return False for the tasks and threads of libraries, such as a pool's or the client's."""
    frame = sys._getframe(2)
    while frame.f_back and frame.f_globals.get("__package__") == "asyncio":
        frame = frame.f_back
    path = frame.f_code.co_filename
    is_client = frame.f_globals.get("__name__", "").startswith("cute_logger.")
    return not (is_client or path.startswith(_STANDARD_LIBRARY) or "-packages" in path)
