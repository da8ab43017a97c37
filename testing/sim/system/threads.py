"""The replacements for threads and locks. Conditions, queues and futures are built on these.

A thread runs until it waits, so a race between two statements that do not wait is never seen.
"""

from __future__ import annotations

import sys
import threading
import traceback
from contextlib import suppress
from typing import Any, Final, NamedTuple, Self

from greenlet import getcurrent

from .kernel import Fiber, Signal, kernel

_outside_thread = threading.main_thread()


class Lock:
    def __init__(self) -> None:
        self._is_locked = False
        self._released = Signal()

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        if self._is_locked:
            timeout_s = None if timeout < 0 else timeout
            if not (blocking and self._released.wait_for(self._is_free, timeout_s)):
                return False
        self._is_locked = True
        return True

    __enter__ = acquire

    def release(self) -> None:
        if not self._is_locked:
            raise RuntimeError("release unlocked lock")
        self._is_locked = False
        self._released.notify()

    def __exit__(self, *_: object) -> None:
        self.release()

    def locked(self) -> bool:
        return self._is_locked

    def _is_free(self) -> bool:
        return not self._is_locked

    def _at_fork_reinit(self) -> None:
        self._is_locked = False


class Local:
    """A `threading.local`: each thread has attributes of its own."""

    __slots__ = ("__arguments", "__dict__", "__dicts", "__weakref__")

    def __new__(cls, *args: Any, **options: Any) -> Self:
        self = super().__new__(cls)
        object.__setattr__(self, "_Local__arguments", (args, options))
        object.__setattr__(self, "_Local__dicts", {get_ident(): _get(self, "__dict__")})
        return self

    def __getattribute__(self, name: str) -> Any:
        return _get(_for_current_thread(self), name)

    def __setattr__(self, name: str, value: object) -> None:
        object.__setattr__(_for_current_thread(self), name, value)

    def __delattr__(self, name: str) -> None:
        object.__delattr__(_for_current_thread(self), name)


_get = object.__getattribute__


def _for_current_thread(local: Local) -> Local:
    """Return `local` with the running thread's attributes in place."""
    dicts, ident = _get(local, "_Local__dicts"), get_ident()
    is_new = ident not in dicts
    object.__setattr__(local, "__dict__", dicts.setdefault(ident, {}))
    if is_new:
        args, options = _get(local, "_Local__arguments")
        type(local).__init__(local, *args, **options)
    return local


def get_ident() -> int:
    return getattr(getcurrent(), "ident", -1)


def _thread_of(fiber: Any) -> threading.Thread:
    if not isinstance(fiber, Fiber):
        return _outside_thread
    if fiber.thread is None:
        fiber.thread = threading.Thread(name="MainThread", daemon=False)
        _bind(fiber.thread, fiber)
    thread: threading.Thread = fiber.thread
    return thread


def _bind(thread: Any, fiber: Fiber) -> None:
    fiber.thread, thread._fiber, thread._ident = thread, fiber, fiber.ident
    thread._started.set()


def _start(thread: Any) -> None:
    if thread._started.is_set():
        raise RuntimeError("threads can only be started once")

    def run() -> None:
        try:
            thread.run()
        except SystemExit:
            pass
        except BaseException as error:
            sys.stderr.write(f"Exception in thread {thread.name}:\n")
            traceback.print_exc()
            kernel.process.on_thread_error(error)

    # An executor's threads are told to end by a hook that all processes would share.
    is_pooled = getattr(thread._target, "__module__", "") == "concurrent.futures.thread"
    _bind(thread, kernel.fiber().process.spawn(run, is_daemon=thread.daemon or is_pooled))


def _join(thread: Any, timeout: float | None = None) -> None:
    if not hasattr(thread, "_fiber"):
        raise RuntimeError("cannot join thread before it is started")
    thread._fiber.ending.wait_for(lambda: thread._fiber.has_ended, timeout)


def _is_alive(thread: Any) -> bool:
    return not thread._fiber.has_ended if hasattr(thread, "_fiber") else thread is _outside_thread


class _Hooks(NamedTuple):
    """A thread's hooks for asynchronous generators; greenlets would share the real ones."""

    firstiter: Any = None
    finalizer: Any = None


_hooks: Final[dict[int, _Hooks]] = {}
"""Asynchronous generator hooks, by thread id."""
_finalizers: Final[dict[int, Any]] = {}
"""The finalizer of the thread that began each generator, by the generator's id."""


def _get_hooks() -> _Hooks:
    return _hooks.get(get_ident(), _Hooks())


def _set_hooks(*hooks: Any, **named: Any) -> None:
    _hooks[get_ident()] = _get_hooks()._replace(
        **dict(zip(_Hooks._fields, hooks, strict=False)), **named
    )


def _begin_generator(generator: object) -> None:
    firstiter, _finalizers[id(generator)] = _get_hooks()
    if firstiter is not None:
        firstiter(generator)


def _finalize_generator(generator: Any) -> None:
    if (finalizer := _finalizers.pop(id(generator), None)) is not None:
        finalizer(generator)
    else:
        with suppress(StopIteration):
            generator.aclose().send(None)


def install() -> None:
    sys.set_asyncgen_hooks(_begin_generator, _finalize_generator)
    vars(sys).update(get_asyncgen_hooks=_get_hooks, set_asyncgen_hooks=_set_hooks)
    vars(threading).update(
        Lock=Lock,
        _allocate_lock=Lock,
        _CRLock=None,
        local=Local,
        get_ident=get_ident,
        get_native_id=get_ident,
        current_thread=lambda: _thread_of(getcurrent()),
        main_thread=lambda: _thread_of(next(iter(kernel.process.fibers), None)),
        enumerate=lambda: [_thread_of(fiber) for fiber in kernel.process.fibers],
    )
    for name, method in {"start": _start, "join": _join, "is_alive": _is_alive}.items():
        setattr(threading.Thread, name, method)
