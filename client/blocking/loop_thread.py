"""An event loop on a thread of its own, for callers without asyncio."""

from __future__ import annotations

import asyncio
import atexit
import concurrent.futures
import logging
import os
import sys
import threading
import weakref
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any, Final, TypeAlias, TypeVar, cast

from ..errors import ClientUnusable, OutcomeUnknown
from ..native import (
    Deliver,
    deliver_directly,
    deliver_here,
    is_patched,
    original,
    start_thread,
    thread_id,
    thread_rlock,
    threads_are_greenlets,
    threads_share_id,
    wait_until_released,
)
from ..transport.lifetime import Lifetime
from .client_loop import ClientLoop

_log = logging.getLogger("cute_logger.client.loop_thread")  # the released name

T = TypeVar("T")
Cleanup: TypeAlias = Callable[[], Coroutine[Any, Any, None]]

ENDING_S = 3.0
"""Time that calls get to notice that their client was closed, before they are cancelled."""


class LoopThread:
    """An event loop on a background thread, which starts when the first coroutine is submitted. Any
    thread may submit work.

    The thread ends on `stop`, or when the last reference to this object is dropped. It then accepts
    no more work, and all pending work completes or is cancelled.
    """

    def __init__(self, cleanup: Cleanup) -> None:
        """`cleanup` runs last on the loop, and must end the pending work. It must not refer to
        this object, which would then never be collected.
        """
        self._runner = _Runner(cleanup)
        weakref.finalize(self, self._runner.stop).atexit = False

    @property
    def is_closed(self) -> bool:
        return self._runner.refusal is not None

    @property
    def is_inherited(self) -> bool:
        """True in a forked child if the loop was open in the parent. The child cannot use that
        loop.
        """
        return self._runner.is_inherited

    @property
    def is_running(self) -> bool:
        return self._runner.is_started and self._runner.refusal is None

    @property
    def is_current(self) -> bool:
        """True if the caller runs on the loop's thread."""
        runner = self._runner
        return runner.thread_id == thread_id() and runner.is_current()  # mostly without a call

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        """Run `work` on the loop and return its result. An interrupt in this thread cancels it.

        Raises ClientUnusable after `stop`, and on the loop's own thread, where it would deadlock.
        """
        if self.is_current:
            work.close()
            raise ClientUnusable(
                "a future's callback runs on the client's own thread, where a blocking call would "
                "deadlock: call the client from another thread"
            )
        return self._runner.submit(work, deliver_here).wait()

    def run_here(self, work: Coroutine[Any, Any, T], lifetime: Lifetime) -> T:
        """Do what `run` does, but run `work` on this thread until it awaits `lifetime.on_loop`.

        That saves two thread switches if it never does. One call at a time gets to do this; the
        others start on the loop, which sends their requests together.
        """
        if not self.is_running or self.is_current or is_patched():
            return self.run(work)
        this_thread, is_chosen = thread_id(), False
        try:
            # No call between the test and the assignments: neither another thread nor a signal
            # handler can come between them. The same holds for `finally`.
            if lifetime.calling_thread is None:
                lifetime.calling_thread, is_chosen = this_thread, True
            return self._start_here(work) if is_chosen else self.run(work)
        finally:
            if is_chosen:
                lifetime.calling_thread = None

    def _start_here(self, work: Coroutine[Any, Any, T]) -> T:
        try:
            work.send(None)
            while True:
                try:
                    call = self._runner.resume(work, deliver_here)
                    break
                except ClientUnusable as refusal:
                    work.throw(refusal)  # only `work` knows whether it has sent anything
        except StopIteration as end:
            return cast("T", end.value)
        return call.wait()

    def submit(self, work: Coroutine[Any, Any, T]) -> concurrent.futures.Future[T]:
        """Schedule `work` on the loop. Raises ClientUnusable after `stop`."""
        if self.is_current:
            return self._runner.submit(work, lambda: deliver_directly)
        return self._runner.submit(work, deliver_here)

    def call_later(self, seconds: float, callback: Callable[[], object]) -> None:
        """Schedule `callback` on the loop. Raises ClientUnusable after `stop`."""
        with self._runner.lock:
            loop = self._runner.open_loop()
            loop.call_soon_threadsafe(loop.call_later, seconds, callback)

    def stop(self) -> None:
        """Take no more work, run the cleanup, and wait for the thread to end."""
        self._runner.stop()
        self._runner.join()


class _Call(concurrent.futures.Future[T]):
    """The future of submitted work; cancelling it cancels the work's task."""

    def __init__(self, loop: ClientLoop, deliver: Deliver) -> None:
        super().__init__()
        self.deliver = deliver
        self.task: asyncio.Task[T] | None = None
        self._loop = loop

    def wait(self) -> T:
        """Return the result. An interrupt in the waiting thread cancels the work."""
        try:
            return self.result()
        except concurrent.futures.CancelledError as error:
            raise OutcomeUnknown("the client was closed before a response arrived") from error
        except BaseException:
            self.cancel()
            raise

    def cancel(self) -> bool:
        if not super().cancel():
            return False
        with suppress(RuntimeError):  # the loop has ended, and the task with it
            self._loop.call_soon_threadsafe(self._cancel_task)
        return True

    def _cancel_task(self) -> None:
        if self.task is not None:
            self.task.cancel()

    def resolve(self, result: Any, error: BaseException | None) -> None:
        if isinstance(error, asyncio.CancelledError):
            super().cancel()
        if self.set_running_or_notify_cancel():
            if error is None:
                self.set_result(result)
            else:
                self.set_exception(error)


class _Runner:
    """The part of a `LoopThread`'s state that the background thread references.

    The child of a fork has no such thread, but keeps what the thread refers to in memory: closing
    the loop there would remove its sockets from the parent's selector too.
    """

    def __init__(self, cleanup: Cleanup) -> None:
        self.lock = thread_rlock()  # reentrant: a signal handler may call the client
        self.refusal: str | None = None
        """The reason why no more work is accepted, or None."""
        self.is_started = False
        self.is_inherited = False
        self.thread_id: int | None = None
        self._cleanup = cleanup
        self._loop: ClientLoop | None = None
        self._thread: threading.Thread | None = None
        """None under gevent, whose `threading` cannot start a real thread."""
        self._serving: threading.Lock = original("threading", "Lock")()
        """A lock that is held until the loop's thread ends."""
        self._calls: set[_Call[Any]] = set()
        self._ending: asyncio.Task[None] | None = None
        _runners.add(self)

    def is_current(self) -> bool:
        if self.thread_id != thread_id():
            return False
        return not threads_share_id() or threading.current_thread() is self._thread

    def leave_to_parent(self) -> None:
        """Refuse further work in the child of a fork, where the thread does not exist."""
        self.lock = thread_rlock()
        self.is_started, self.thread_id = False, None
        if self.refusal is None:
            self.is_inherited = True
            self.refusal = "this operation was started before a fork, and belongs to the parent"

    def open_loop(self) -> ClientLoop:
        """Return the loop, started if necessary; the caller holds `lock`. Raises ClientUnusable."""
        if self.refusal is not None:
            raise ClientUnusable(self.refusal)
        if self._loop is None:
            loop = ClientLoop()
            if self._loop is None:
                self._start(loop)
                return loop
            loop.close()  # a signal handler or a logging handler has started one meanwhile
        return self._loop

    def _start(self, loop: ClientLoop) -> None:
        self._loop = loop
        self._serving.acquire()
        serve = partial(self._serve, loop)
        try:
            if threads_are_greenlets():
                start_thread(serve)
            else:
                self._thread = threading.Thread(target=serve, name="cute-client", daemon=True)
                self._thread.start()
        except RuntimeError:  # no thread is available now: the next call tries again
            self._loop = self._thread = None
            self._serving.release()
            loop.close()
            raise
        finally:
            self.is_started = self._loop is not None

    def submit(self, work: Coroutine[Any, Any, T], delivery: Callable[[], Deliver]) -> _Call[T]:
        """Schedule `work`, or close it if there is no loop to take it."""
        with self.lock:
            try:
                self.open_loop()
            except BaseException:
                work.close()
                raise
            return self.resume(work, delivery)

    def resume(self, work: Coroutine[Any, Any, T], delivery: Callable[[], Deliver]) -> _Call[T]:
        """Schedule `work`, which may have begun on another thread. Raises ClientUnusable."""
        with self.lock:
            loop = self.open_loop()
            call: _Call[T] = _Call(loop, delivery())
            self._calls.add(call)
            loop.call_soon_threadsafe(self._begin, loop, call, work)
        return call

    def _begin(self, loop: ClientLoop, call: _Call[T], work: Coroutine[Any, Any, T]) -> None:
        if call not in self._calls:  # it has failed with the loop
            work.close()
            return
        call.task = loop.create_task(work)
        call.task.add_done_callback(partial(self._finish, call))

    def _finish(self, call: _Call[T], task: asyncio.Task[T]) -> None:
        error = asyncio.CancelledError() if task.cancelled() else task.exception()
        self._resolve(call, task.result() if error is None else None, error)

    def _resolve(self, call: _Call[T], result: T | None, error: BaseException | None) -> None:
        if call in self._calls:
            self._calls.remove(call)
            call.deliver(partial(call.resolve, result, error))

    def stop(self) -> None:
        """Take no more work, and have the thread clean up and end."""
        with self.lock:
            if self.refusal is None:
                self.refusal = "the client is closed"
                if self._loop is not None:
                    self._loop.call_soon_threadsafe(self._begin_end, self._loop)

    def join(self) -> None:
        # A `__del__` may get here while Python shuts down, when the thread runs no more: since
        # 3.13 a join then waits forever.
        if not self.is_started or self.is_current() or sys.is_finalizing():
            return
        if threads_are_greenlets():
            wait_until_released(self._serving)
        elif self._thread is not None:
            self._thread.join()

    def _serve(self, loop: ClientLoop) -> None:
        self.thread_id = thread_id()
        try:
            try:
                loop.run_forever()
                if self._ending is None or not self._ending.done():
                    raise RuntimeError("its event loop was stopped")
            except BaseException as error:
                self._fail(loop, error)
            loop.run_until_complete(loop.shutdown_asyncgens())
        finally:
            try:
                for call in [*self._calls]:
                    self._resolve(call, None, asyncio.CancelledError())
                loop.close()
            finally:
                self.thread_id = None
                self._serving.release()

    def _fail(self, loop: ClientLoop, error: BaseException) -> None:
        """Fail waiting and later calls, then clean up, which resolves producers' futures."""
        reason = f"the client's thread has failed: {error!r}"
        with self.lock:
            self.refusal = f"{reason}; create a new client"
        for call in [*self._calls]:
            self._resolve(call, None, OutcomeUnknown(reason))
        _log.error("%s", reason, exc_info=error)
        loop.renew_selector()
        self._begin_end(loop)
        while self._ending is not None and not self._ending.done():
            with suppress(SystemExit, KeyboardInterrupt):
                loop.run_forever()

    def _begin_end(self, loop: ClientLoop) -> None:
        if self._ending is None:
            self._ending = loop.create_task(self._end(loop))

    async def _end(self, loop: ClientLoop) -> None:
        try:
            others = _other_tasks()
            await self._cleanup()
            others |= _other_tasks()
            if others:
                _, late = await asyncio.wait(others, timeout=ENDING_S)
                for task in late:
                    task.cancel()
                # Collect all results: their callers get a "client is closed" error instead.
                await asyncio.gather(*others, return_exceptions=True)
        finally:
            loop.stop()


def _other_tasks() -> set[asyncio.Task[Any]]:
    return {task for task in asyncio.all_tasks() if task is not asyncio.current_task()}


_runners: Final[weakref.WeakSet[_Runner]] = weakref.WeakSet()


@atexit.register
def _join_stopped() -> None:
    """Wait for the threads of stopped or garbage-collected clients to end, since they may still
    have lost records to log.
    """
    for runner in [*_runners]:
        if runner.refusal is not None:
            runner.join()


def _leave_to_parent() -> None:
    for runner in _runners:
        runner.leave_to_parent()


if sys.platform != "win32":
    os.register_at_fork(after_in_child=_leave_to_parent)
