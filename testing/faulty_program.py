"""Hooks in a Python program under test, for the moments that no node can see.

`Program` installs them through a `sitecustomize` module, so any command can start the interpreter.
"""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cached_property, partial, wraps
from types import FrameType, ModuleType
from typing import TYPE_CHECKING, Any, Final

from .import_hooks import after_import
from .request_fault import BEFORE_COMMIT, COMMIT, MOMENTS, RECORD, Note, RequestFault

if TYPE_CHECKING:
    from .background_work import BackgroundWork

POLL_S: Final = 0.01
COMMIT_WAIT_S: Final = 10.0
"""The longest time for which the program is delayed so that its commit comes first."""


def install_hooks(fault: RequestFault) -> None:
    if fault.kind in (RECORD, COMMIT):
        _ClientHooks(fault).install()
    elif fault.kind not in MOMENTS:
        _watch_calls(fault)
    if fault.kind == COMMIT:
        after_import("confluent_kafka", partial(_patch_confluent_kafka, fault))
    if fault.kind in (BEFORE_COMMIT, COMMIT):
        after_import("cute_logger.client.consumer.topic_consumer", partial(_note_starts, fault))


def _note_starts(fault: RequestFault, module: ModuleType) -> None:
    """Note the leases under which new groups commit their beginning, before any record."""
    from ..client.consumer.consumer import Consumer

    consumer_class: Any = Consumer
    topic_class = module.TopicConsumer
    commit_start, commit_starts = consumer_class._commit_start, topic_class._commit_starts

    async def noted_start(consumer: Any, lease: Any, start: Any) -> None:
        fault.note(Note.STARTING_LEASE, str(lease.number))
        await commit_start(consumer, lease, start)

    async def noted_starts(consumer: Any, partitions: list[str]) -> None:
        for partition in partitions:
            fault.note(Note.STARTING_LEASE, str(consumer._held.leases[partition].number))
        await commit_starts(consumer, partitions)

    consumer_class._commit_start, topic_class._commit_starts = noted_start, noted_starts


def _patch_confluent_kafka(fault: RequestFault, module: Any) -> None:
    """Wait for asynchronous commits as for the client's own; in an unchecked test, note them."""

    class Consumer(module.Consumer):  # type: ignore[misc]
        def commit(self, *args: Any, **options: Any) -> Any:
            is_positional = len(args) > 2
            if is_positional or not options.get("asynchronous", True) or not fault.is_active:
                return super().commit(*args, **options)
            if not fault.notes(Note.STRICT):
                fault.note(Note.ASYNCHRONOUS_COMMIT)
                return super().commit(*args, **options)
            with suppress(module.KafkaException):  # an asynchronous commit does not raise it
                super().commit(*args, **options | {"asynchronous": False})
            return None

    module.Consumer = Consumer


def _reach_moment(fault: RequestFault) -> None:
    if fault.reach_moment():
        while fault.is_active:  # the signal may reach another thread first
            time.sleep(POLL_S)


def _watch_calls(fault: RequestFault) -> None:
    file, _, function = fault.kind.rpartition(":")

    def on_event(frame: FrameType, event: str, _: object) -> None:
        code = frame.f_code
        if event != "call" or function not in (code.co_name, code.co_qualname):
            return
        has_begun = frame.f_lineno != code.co_firstlineno  # a coroutine or generator resumes
        if not has_begun and f"/{code.co_filename}".endswith(f"/{file}"):
            _reach_moment(fault)

    fault.note(Note.HOOKED)
    threading.setprofile(on_event)
    sys.setprofile(on_event)


class _ClientHooks:
    """The patches of consumers and jobs.

    The client sends its commits in the background. For the moment `commit` the program waits for
    each, or else a side effect that wrongly follows the commit would usually overtake it.
    """

    def __init__(self, fault: RequestFault) -> None:
        self._fault = fault

    def install(self) -> None:
        after_import("cute_logger.client.consumer.consumer", self._patch_consumer)
        after_import("cute_logger.client.sync_loops", self._patch_sync_consumer)
        after_import("cute_logger.client.work.job", self._patch_job)

    @cached_property
    def _background_work(self) -> BackgroundWork:
        from .background_work import BackgroundWork

        return BackgroundWork(self._fault)

    def _on_record(self, group: str) -> None:
        if self._fault.group not in (None, group):
            return
        if self._fault.kind == RECORD:
            _reach_moment(self._fault)
        else:
            self._background_work.begin_record()

    def _on_record_end(self) -> None:
        if self._fault.kind == COMMIT:
            self._background_work.end_record()

    def _delays_until(self, is_committed: Callable[[], bool]) -> Iterator[float]:
        fault = self._fault
        deadline = time.monotonic() + COMMIT_WAIT_S
        while fault.kind == COMMIT and fault.is_active and time.monotonic() < deadline:
            if is_committed():
                return
            yield POLL_S

    def _delays_of_consumer(self, consumer: Any) -> Iterator[float]:
        self._on_record_end()
        consumer._finish_record()
        return self._delays_until(lambda: consumer._committed == consumer._done)

    def _patch_consumer(self, module: ModuleType) -> None:
        import asyncio

        def wrap(take: Callable[..., Any]) -> Callable[..., Any]:
            @wraps(take)
            async def hooked(consumer: Any, *args: Any, **options: Any) -> Any:
                for delay_s in self._delays_of_consumer(consumer):
                    await asyncio.sleep(delay_s)
                if taken := await take(consumer, *args, **options):
                    self._on_record(consumer._group)
                return taken

            return hooked

        self._fault.note(Note.HOOKED)
        module.Consumer.__anext__ = wrap(module.Consumer.__anext__)
        module.Consumer.batch = wrap(module.Consumer.batch)

    def _patch_sync_consumer(self, module: ModuleType) -> None:
        def wrap(take: Callable[..., Any]) -> Callable[..., Any]:
            @wraps(take)
            def hooked(loop: Any, *args: Any, **options: Any) -> Any:
                for delay_s in self._delays_of_consumer(loop._consumer):
                    time.sleep(delay_s)
                if taken := take(loop, *args, **options):
                    self._on_record(loop._consumer._group)
                return taken

            return hooked

        module.SyncConsumer.__next__ = wrap(module.SyncConsumer.__next__)
        module.SyncConsumer.batch = wrap(module.SyncConsumer.batch)

    def _patch_job(self, module: ModuleType) -> None:
        import asyncio

        true_enter = module.Job.__enter__
        true_exit = module.Job.__exit__

        def enter(job: Any) -> Any:
            true_enter(job)
            worker = job._end.__self__
            self._on_record(worker._group)
            return job

        def exit_blocking(job: Any, *error: Any) -> Any:
            self._on_record_end()
            is_handled = true_exit(job, *error)
            if job._taker is None:  # else this is the event loop that has to send the commit
                for delay_s in self._delays_until(lambda: job.is_noted or any(error)):
                    time.sleep(delay_s)
            return is_handled

        async def exit_async(job: Any, *error: Any) -> Any:
            self._on_record_end()
            is_handled = true_exit(job, *error)
            for delay_s in self._delays_until(lambda: job.is_noted or any(error)):
                await asyncio.sleep(delay_s)
            return is_handled

        module.Job.__enter__ = enter
        module.Job.__exit__ = module.guarded_exit(exit_blocking)
        module.Job.__aexit__ = exit_async
