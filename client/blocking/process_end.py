"""The last moments at which a process can send buffered data, found without a signal handler.

Exit hooks are not enough: `multiprocessing`, Celery and uvicorn end processes without them.
`Pool`, uvicorn and `threading` offer no callback either, so one private attribute of each is
wrapped. If a later version lacks that attribute, nothing is wrapped.
"""

from __future__ import annotations

import asyncio
import atexit
import logging
import sys
import threading
import weakref
from _signal import SIGTERM, getsignal  # type: ignore[import-not-found]  # without slow enums
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, nullcontext, suppress
from multiprocessing import current_process, parent_process, util
from typing import Any, Final, NamedTuple

from ..host.forks import after_fork, notice_fork

_SERVER_POLL_S: Final = 0.1
"""Time between two searches for a uvicorn server, whose shutdown takes at least as long."""


def _do_nothing() -> None:
    pass


class Hooks(NamedTuple):
    """The functions with which one kind of buffer prepares for the end of the process."""

    after_task: Callable[[], None] = _do_nothing
    """Called before a worker of a `Pool` returns a result, after which it may be terminated."""
    on_stop_signal: Callable[[], None] = _do_nothing
    """Called in a signal handler when a server begins its shutdown; must not wait."""
    flush: Callable[[], None] = _do_nothing
    """Called when the process may end without another hook."""
    before_kill: Callable[[], None] = _do_nothing
    """Called after `flush` if that end is expected. The program may still use the buffer."""
    finish: Callable[[], None] = _do_nothing
    """Called, perhaps repeatedly, when the process exits."""


class ProcessEnd:
    """The hooks that run before this process ends.

    Those of producers run first, because they log their losses. Each module sets its own hooks when
    it is imported. Their order is fixed here, because that of imports changes if they are lazy.
    """

    def __init__(self) -> None:
        self.hosts_serve_handlers = False
        """True once a log handler has asked for more than the hooks of a normal exit."""
        self.producers = {"blocking": Hooks(), "asynchronous": Hooks(), "relay": Hooks()}
        """The hooks of each kind of producer, before those of the kind that it wraps."""
        self.handlers = {"relay": Hooks(), "handler": Hooks()}
        self._at_shutdown: list[logging.Handler] = []
        self._reset()
        after_fork(self._reset)
        atexit.register(self._on_exit)

    def _all_hooks(self) -> Iterator[Hooks]:
        yield from self.producers.values()
        yield from self.handlers.values()

    def _reset(self) -> None:
        """Start again, as in the child of a fork, which does not run its parent's finalizers."""
        self.is_reached = False
        """True once the handlers' last hook was called: none will send what they buffer later."""
        self._watched: Callable[[], object] = lambda: None

    # --- finding the moments

    def install_hooks(self) -> None:
        """Add the hooks that the process needs now; cheap enough for every log record and batch."""
        if self._watched() is not (process := current_process()):
            # A spawned worker imports the program under a provisional process object. It drops
            # that before it runs its target, which may never log.
            is_provisional = hasattr(process, "_inheriting")
            self._watched = weakref.ref(
                process, (lambda _: self.install_hooks()) if is_provisional else None
            )
            self._hook_worker_exit()
        if "uvicorn" in sys.modules:
            self._hook_server()

    def watch_for_server(self, seconds: float) -> None:
        """Hook a server that starts within `seconds`, while a batch lingers. Needs a loop."""
        if "uvicorn" in sys.modules and not self._hook_server() and seconds > _SERVER_POLL_S:
            loop = asyncio.get_running_loop()
            loop.call_later(_SERVER_POLL_S, self.watch_for_server, seconds - _SERVER_POLL_S)

    def _hook_server(self) -> bool:
        """Hook the running uvicorn server; return False if there is none."""
        server: Any = getattr(getsignal(SIGTERM), "__self__", None)
        signals = getattr(server, "_captured_signals", None)
        if type(signals) is list:
            server._captured_signals = _CapturedSignals(
                signals, self._on_stop_signal, self._on_server_end
            )
        return signals is not None

    def _hook_worker_exit(self) -> None:
        if shutdown := getattr(sys.modules.get("celery.signals"), "worker_process_shutdown", None):
            shutdown.connect(self._on_celery_shutdown)
        process = current_process()
        billiard_process = getattr(sys.modules.get("billiard.process"), "BaseProcess", ())
        if not (parent_process() or process.daemon or isinstance(process, billiard_process)):
            return
        util.Finalize(None, self._wait_for_threads, exitpriority=-100)  # after joining children
        self.is_reached = self.hosts_serve_handlers and util.is_exiting()
        pool = sys.modules.get("multiprocessing.pool")
        if pool is not None and getattr(process, "_target", None) is pool.worker:
            with suppress(AttributeError, IndexError):
                results = process._args[1]  # type: ignore[attr-defined]
                results._wlock = _ResultLock(results._wlock or nullcontext(), self._after_task)

    def _wait_for_threads(self) -> None:
        """Finish after a worker's threads, which may run long after its target has returned."""
        join = getattr(threading, "_shutdown", None)
        others = {*threading.enumerate()} - {threading.current_thread()}
        if join is None or all(thread.daemon for thread in others):
            self._on_worker_exit()
            return

        def join_and_finish() -> None:
            join()
            self._on_worker_exit()

        for hooks in self._all_hooks():
            hooks.flush()  # billiard's processes end without joining threads
        threading._shutdown = join_and_finish  # type: ignore[attr-defined]

    def _wait_for_shutdown(self) -> None:
        """Finish in `logging.shutdown`, which follows the exit hooks that may still log.

        Finish first, so that all handlers share one timeout, and again last, because closing a
        `MemoryHandler` passes on its records. The newest handler is closed first.
        """
        last = _ShutdownHandler(self._reach_end)
        with suppress(AttributeError):
            handlers = logging._handlerList  # type: ignore[attr-defined]
            handlers.insert(0, handlers.pop())
        self._at_shutdown = [_ShutdownHandler(self._finish_all), last]

    # --- running the hooks

    def _after_task(self) -> None:
        for hooks in self._all_hooks():
            hooks.after_task()

    def _on_stop_signal(self) -> None:
        for hooks in self._all_hooks():
            hooks.on_stop_signal()

    def _on_server_end(self, has_signal: bool) -> None:
        if has_signal:
            _prepare_for_kill(self.producers.values())
        _prepare_for_kill(self.handlers.values())

    def _on_celery_shutdown(self, **_signal_arguments: object) -> None:
        _prepare_for_kill(self.producers.values())  # later receivers of the signal may use them
        if self.hosts_serve_handlers:
            self._reach_end()

    def _on_worker_exit(self) -> None:
        _finish(self.producers.values())
        if self.hosts_serve_handlers:
            self._reach_end()

    def _on_exit(self) -> None:
        notice_fork()
        self._wait_for_shutdown()
        _finish(self.producers.values())

    def _finish_all(self) -> None:
        _finish(self._all_hooks())  # a later exit hook may have made a producer

    def _reach_end(self) -> None:
        self.is_reached = True
        _finish(self.handlers.values())


def _prepare_for_kill(buffers: Iterable[Hooks]) -> None:
    for hooks in buffers:
        hooks.flush()
        hooks.before_kill()


def _finish(buffers: Iterable[Hooks]) -> None:
    for hooks in buffers:
        hooks.finish()


class _ShutdownHandler(logging.Handler):
    """A handler of no logger, which makes `logging.shutdown` call a function."""

    def __init__(self, call: Callable[[], None]) -> None:
        super().__init__()
        self._call = call

    def flush(self) -> None:
        self._call()


class _CapturedSignals(list[int]):
    """The signals that a uvicorn server raises again, in reverse order, after its shutdown."""

    def __init__(
        self, signals: list[int], on_signal: Callable[[], None], on_end: Callable[[bool], None]
    ) -> None:
        super().__init__(signals)
        self._on_signal = on_signal
        self._on_end = on_end

    def append(self, signal: int) -> None:
        super().append(signal)
        self._on_signal()

    def __reversed__(self) -> Iterator[int]:
        self._on_end(bool(self))
        return super().__reversed__()


class _ResultLock:
    """The lock that a `Pool` worker takes to return a result, after which it may be terminated."""

    def __init__(self, lock: AbstractContextManager[object], hook: Callable[[], None]) -> None:
        self._lock = lock
        self._hook = hook

    def __enter__(self) -> None:
        self._hook()
        self._lock.__enter__()

    def __exit__(self, *failure: Any) -> None:
        self._lock.__exit__(*failure)


process_end: Final = ProcessEnd()
