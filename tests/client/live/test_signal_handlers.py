"""A signal handler may raise, use the client or close it, at any bytecode of a blocking call.

A trace function stands in for the handler, and runs it at one bytecode after another.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import gc
import logging
import sys
import threading
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from itertools import count
from typing import Any

import pytest

from cute_logger.client import Client, ClientUnusable, LogHandler, OutcomeUnknown
from support.extent import extent
from support.waiting import DEADLINE_S, until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.interpreter,
    pytest.mark.filterwarnings("ignore:coroutine .* was never awaited"),
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]


def interrupted_at(step: int, handler: Callable[[], object], call: Callable[[], object]) -> bool:
    """Make `call`, and run `handler` before its `step`-th bytecode; False if it has fewer."""
    steps, has_run = count(), []

    def trace(frame: Any, event: str, argument: object) -> Any:
        # Python 3.12 crashes if a coroutine with this flag resumes on a thread that is not traced.
        frame.f_trace_opcodes = event != "return" and not has_run
        if event == "opcode" and next(steps) == step:
            has_run.append(True)
            for each, _ in traceback.walk_stack(frame):
                each.f_trace_opcodes = False
            handler()
        return trace

    gc.disable()  # an interrupt in a finalizer would be reported, not raised
    sys._getframe().f_trace_opcodes = True  # Python 3.12 needs that before `settrace`
    sys.settrace(trace)
    try:
        call()
    except KeyboardInterrupt:
        assert has_run
    finally:
        sys.settrace(None)
        gc.enable()
    return bool(has_run)


class Program:
    """A client, a producer and a log handler, and the records that they have acknowledged."""

    def __init__(self, url: str) -> None:
        self.url = url
        self.acknowledged: list[bytes] = []
        self._numbers = count()
        self.open()

    def open(self) -> None:
        self.log = Client(self.url, timeout=DEADLINE_S)
        self.producer = self.log.producer("s", linger_ms=0)
        self.handler = LogHandler(self.url, "s")
        self.logger = logging.Logger("shop")
        self.logger.addHandler(self.handler)

    def close(self) -> None:
        self.log.close()
        self.handler.close()

    def value(self) -> bytes:
        return b"%d" % next(self._numbers)

    def send(self) -> None:
        sent = self.producer.send(value := self.value())
        sent.add_done_callback(lambda future: future.exception())
        sent.result()
        self.acknowledged.append(value)

    def produce(self) -> None:
        self.log.produce("s", value := self.value())
        self.acknowledged.append(value)

    def log_line(self) -> None:
        self.logger.error((value := self.value()).decode())
        self.handler.flush()
        self.acknowledged.append(value)


@contextmanager
def sending(program: Program) -> Iterator[Callable[[], object]]:
    program.send()
    yield program.send


@contextmanager
def first_call(program: Program) -> Iterator[Callable[[], object]]:
    program.close()
    program.open()
    yield program.send


@contextmanager
def flushing(program: Program) -> Iterator[Callable[[], object]]:
    producer = program.log.producer("s", linger_ms=60_000)
    sent = producer.send(program.value())
    yield lambda: (producer.send_many([program.value()]), producer.flush())
    with suppress(ClientUnusable):
        producer.close()
    assert sent.result() >= 0


@contextmanager
def producing(program: Program) -> Iterator[Callable[[], object]]:
    program.produce()
    yield program.produce


@contextmanager
def logging_a_line(program: Program) -> Iterator[Callable[[], object]]:
    program.log_line()
    yield program.log_line
    with concurrent.futures.ThreadPoolExecutor() as other_thread:
        other_thread.submit(program.log_line).result()


@contextmanager
def closing_a_client(program: Program) -> Iterator[Callable[[], object]]:
    program.send()
    sent = program.producer.send(program.value())
    yield program.log.close
    program.close()
    assert sent.result() >= 0
    program.open()


@contextmanager
def iterating(program: Program) -> Iterator[Callable[[], object]]:
    records = program.log.read_iter("input")
    yield lambda: next(records)
    with suppress(ClientUnusable):
        assert [record.offset for record in records][-1] == 2


@contextmanager
def consuming(program: Program) -> Iterator[Callable[[], object]]:
    group = program.value().decode()
    consumer, entered = program.log.consume("input", group=group), []
    yield lambda: entered.append(consumer.__enter__()) or next(consumer)
    with suppress(ClientUnusable, OutcomeUnknown):
        consumer.__exit__(None, None, None)
        with program.log.consume("input", group=group) as records:
            assert next(records).offset == 0


@contextmanager
def working(program: Program) -> Iterator[Callable[[], object]]:
    group = program.value().decode()

    def work() -> None:
        with next(jobs):
            pass

    with suppress(ClientUnusable, OutcomeUnknown), program.log.work("input", group=group) as jobs:
        yield work
        work()


CALLS = [
    *(sending, first_call, flushing, producing, logging_a_line),
    *(closing_a_client, iterating, consuming, working),
]


def raise_interrupt(program: Program) -> None:
    raise KeyboardInterrupt


def use_client(program: Program) -> None:
    with suppress(ClientUnusable):  # it may be what the interrupted call is closing
        program.send()
        program.producer.flush()
        program.produce()
    program.log_line()


async def in_daemon_thread(function: Callable[[], object], progress: list[int]) -> None:
    """Run `function`; fail, rather than hang, if it stops adding to `progress`."""
    outcome: concurrent.futures.Future[object] = concurrent.futures.Future()

    def run() -> None:
        try:
            outcome.set_result(function())
        except BaseException as error:
            outcome.set_exception(AssertionError(f"after step {progress[-1:]}: {error!r}"))
            outcome.exception().__cause__ = error

    threading.Thread(target=run, daemon=True).start()
    while not outcome.done():
        seen = len(progress)
        await until(
            lambda seen=seen: outcome.done() or len(progress) > seen,
            f"the end of step {progress[-1:]}",
        )
    outcome.result()


@pytest.mark.parametrize("handler", [raise_interrupt, use_client, Program.close])
@pytest.mark.parametrize("calling", CALLS)
async def test_client_survives_a_signal_handler_at_any_bytecode(
    node: Any, calling: Any, handler: Callable[[Program], None]
) -> None:
    program, steps = Program(node.config.http_url), []
    is_cheap = calling is sending and handler is not Program.close
    stride = extent(13 if is_cheap else 211, 1)

    def sweep() -> None:
        program.log.create_stream("s")
        program.log.produce("input", [b"a", b"b", b"c"], create=True)
        for step in count(0, stride):
            steps.append(step)
            has_run = True
            with calling(program) as call:
                try:
                    has_run = interrupted_at(step, lambda: handler(program), call)
                except ClientUnusable, OutcomeUnknown:
                    assert handler is Program.close
            if not has_run:
                break
            if handler is Program.close:
                program.close()
                program.open()
            program.send()
        values = [record.value for record in program.log.read_iter("s")]
        program.close()
        assert len(set(values)) == len(values)
        assert set(program.acknowledged) <= set(values)

    await in_daemon_thread(sweep, steps)
    assert steps[-1] > 50
    gc.collect()


def interrupt_exit(block: Callable[[], object]) -> None:
    """Run `block`, and raise KeyboardInterrupt on entry to the first `__exit__` of the client."""

    def profile(frame: Any, event: str, argument: object) -> None:
        is_ours = type(frame.f_locals.get("self")).__name__ in ("Job", "SyncConsumer")
        if event == "call" and frame.f_code.co_name == "__exit__" and is_ours:
            raise KeyboardInterrupt  # Python then removes this function

    sys.setprofile(profile)
    with pytest.raises(KeyboardInterrupt):
        block()


async def test_interrupt_at_the_end_of_a_block_frees_its_job_or_lease(node: Any) -> None:
    def run() -> None:
        with Client(node.config.http_url) as log:
            log.produce("s", b"a", create=True)

            def consume() -> None:
                with log.consume("s", group="consumers") as records:
                    assert next(records).offset == 0

            def work() -> None:
                with next(jobs) as job:
                    assert (job.attempt, hasattr(job, "__exit__")) == (1, True)

            interrupt_exit(consume)
            consume()
            with log.work("s", group="workers", until_empty=True) as jobs:
                interrupt_exit(work)
                work()
                assert not [*jobs]

    await in_daemon_thread(run, [])


async def test_futures_work_with_the_functions_of_concurrent_futures(node: Any) -> None:
    def wait() -> None:
        with Client(node.config.http_url) as log:
            log.create_stream("s")
            slow, failing = log.producer("s", linger_ms=60_000), log.producer("missing")
            pending, failed = slow.send(b"a"), failing.send(b"b")
            both = [pending, failed]
            assert concurrent.futures.wait(both, return_when="FIRST_EXCEPTION").done == {failed}
            assert "raised UnknownStream" in repr(failed)
            with pytest.raises(concurrent.futures.TimeoutError):
                pending.result(0.001)
            assert (pending._listeners, pending.running(), pending.cancelled()) == (
                {},
                False,
                False,
            )
            completed = concurrent.futures.as_completed(both)
            assert next(completed) is failed
            slow.flush()
            assert [*completed] == [pending]
            assert failed.exception()  # or closing the client would raise it

    await asyncio.to_thread(wait)


async def test_handler_may_flush_while_concurrent_futures_inspects_a_future(node: Any) -> None:
    def wait() -> None:
        with Client(node.config.http_url) as log:
            log.create_stream("s")
            producer = log.producer("s", linger_ms=60_000)
            sent = [producer.send(b"a"), producer.send(b"b")]

            def profile(frame: Any, event: str, argument: object) -> None:
                if event == "call" and frame.f_code.co_name == "_create_and_install_waiters":
                    producer.flush()

            sys.setprofile(profile)
            assert concurrent.futures.wait(sent).done == set(sent)

    await in_daemon_thread(wait, [])
