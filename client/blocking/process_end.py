"""The last moments at which a process can send buffered data, found without a signal handler.

Exit hooks are not enough: `multiprocessing`, Celery and uvicorn end processes without them.
`Pool`, uvicorn and `threading` offer no callback either, so one private attribute of each is
wrapped. If a later version lacks that attribute, nothing is wrapped.
"""

from __future__ import annotations

import atexit
import logging
import sys
import threading
import weakref
from _signal import SIGTERM, getsignal  # type: ignore[import-not-found]  # without slow enums
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, nullcontext, suppress
from multiprocessing import current_process, parent_process, util
from typing import Any


class ProcessEnd:
    """The hooks that run before this process ends."""

    def __init__(self, *, flush: Callable[[], None], finish: Callable[[], None]) -> None:
        """`flush` is called when the process may be killed next, `finish` when it is ending."""
        self._flush = flush
        self._finish = finish
        self._at_shutdown: list[logging.Handler] = []
        self.reset()
        atexit.register(self._wait_for_shutdown)

    def reset(self) -> None:
        """Start again, as in the child of a fork, which does not run its parent's finalizers."""
        self.is_reached = False
        """True once the last hook was called: none will send what is buffered later."""
        self._watched: Callable[[], object] = lambda: None

    def install_hooks(self) -> None:
        """Add the hooks that the process needs now; cheap enough to call for every log record."""
        if self._watched() is not (process := current_process()):
            # A spawned worker imports the program under a provisional process object. It drops
            # that before it runs its target, which may never log.
            is_provisional = hasattr(process, "_inheriting")
            self._watched = weakref.ref(
                process, (lambda _: self.install_hooks()) if is_provisional else None
            )
            self._hook_worker_exit()
        if "uvicorn" in sys.modules:
            server: Any = getattr(getsignal(SIGTERM), "__self__", None)
            if type(getattr(server, "_captured_signals", None)) is list:
                server._captured_signals = _CapturedSignals(server._captured_signals, self._flush)

    def _hook_worker_exit(self) -> None:
        if shutdown := getattr(sys.modules.get("celery.signals"), "worker_process_shutdown", None):
            shutdown.connect(self._run_hooks)
        process = current_process()
        if parent_process() is None and not process.daemon:
            return
        util.Finalize(None, self._wait_for_threads, exitpriority=-100)  # after joining children
        self.is_reached = util.is_exiting()
        pool = sys.modules.get("multiprocessing.pool")
        if pool is not None and getattr(process, "_target", None) is pool.worker:
            with suppress(AttributeError, IndexError):
                results = process._args[1]  # type: ignore[attr-defined]
                results._wlock = _ResultLock(results._wlock or nullcontext(), self._flush)

    def _wait_for_threads(self) -> None:
        """Finish after a worker's threads, which may run long after its target has returned."""
        join = getattr(threading, "_shutdown", None)
        others = {*threading.enumerate()} - {threading.current_thread()}
        if join is None or all(thread.daemon for thread in others):
            self._run_hooks()
            return

        def join_and_finish() -> None:
            join()
            self._run_hooks()

        self._flush()  # billiard's processes end without joining threads
        threading._shutdown = join_and_finish  # type: ignore[attr-defined]

    def _wait_for_shutdown(self) -> None:
        """Finish in `logging.shutdown`, which follows the exit hooks that may still log.

        Finish first, so that all handlers share one timeout, and again last, because closing a
        `MemoryHandler` passes on its records. The newest handler is closed first.
        """
        last = _ShutdownHandler(self._run_hooks)
        with suppress(AttributeError):
            handlers = logging._handlerList  # type: ignore[attr-defined]
            handlers.insert(0, handlers.pop())
        self._at_shutdown = [_ShutdownHandler(self._finish), last]

    def _run_hooks(self, **_signal_arguments: object) -> None:
        self.is_reached = True
        self._finish()


class _ShutdownHandler(logging.Handler):
    """A handler of no logger, which makes `logging.shutdown` call a function."""

    def __init__(self, call: Callable[[], None]) -> None:
        super().__init__()
        self._call = call

    def flush(self) -> None:
        self._call()


class _CapturedSignals(list[int]):
    """The signals that a uvicorn server raises again, in reverse order, after its shutdown."""

    def __init__(self, signals: list[int], flush: Callable[[], None]) -> None:
        super().__init__(signals)
        self._flush = flush

    def __reversed__(self) -> Iterator[int]:
        self._flush()
        return super().__reversed__()


class _ResultLock:
    """The lock that a `Pool` worker takes to return a result, after which it may be terminated."""

    def __init__(self, lock: AbstractContextManager[object], flush: Callable[[], None]) -> None:
        self._lock = lock
        self._flush = flush

    def __enter__(self) -> None:
        self._flush()
        self._lock.__enter__()

    def __exit__(self, *failure: Any) -> None:
        self._lock.__exit__(*failure)
