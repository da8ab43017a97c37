"""A writer that has failed, or is closed, keeps no records, also without the garbage collector."""

from __future__ import annotations

import asyncio
import copy
import gc
import logging
import socket
import sys
import traceback
import tracemalloc
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import suppress
from typing import Any

import pytest

from cute_logger.client import (
    AsyncClient,
    Client,
    CuteError,
    LogHandler,
    MixedOutcome,
    Record,
    RecordTooLarge,
    TxAppend,
    UnknownStream,
)
from cute_logger.client.producer import unchecked_failures
from cute_logger.client.producer.unchecked_failures import TRACEBACKS_MAX
from support.producers import drain, drain_blocking
from support.scripted_node import Plays, ScriptedNode
from support.waiting import until, until_blocking

pytestmark = [pytest.mark.slow, pytest.mark.interpreter]

SIZE = 300_000
BATCHES = 30
MISSING = Plays.refuse(404, "unknown_stream")
FAULTS = {
    "missing stream": MISSING,
    "large batch": Plays.refuse(413, "batch_too_large"),
    "invalid request": Plays.refuse(400, "invalid_request"),
    "lost producer": Plays.refuse(409, "producer_expired"),
    "no leader": Plays.refuse(503, "no_leader"),
    "no response": Plays.hang_up(carry_out=False),
    "unreachable": None,
}


@pytest.fixture
def held() -> Iterator[Callable[[], int]]:
    """Turn the collector off. The function counts the large blocks of the client and the test."""

    def count() -> int:
        traces = tracemalloc.take_snapshot().traces
        files = [trace.traceback[0].filename for trace in traces if trace.size >= SIZE]
        return sum("/client/" in file and "site-packages" not in file for file in files)

    gc.disable()
    tracemalloc.start()
    yield count
    tracemalloc.stop()
    gc.enable()


@pytest.fixture(params=FAULTS)
def failing(request: pytest.FixtureRequest, remote: ScriptedNode) -> Iterator[str]:
    """The URL of a node at which every append fails."""
    if (play := FAULTS[request.param]) is not None:
        remote.plays = [play] * 1000
        yield remote.url
        return
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        yield f"http://127.0.0.1:{unused.getsockname()[1]}"


def large() -> bytes:
    return b"x" * SIZE


def test_blocking_producer_keeps_no_failed_records(failing: str, held: Callable[[], int]) -> None:
    def check_only_the_last() -> None:
        values = [large(), large()]
        producer.send(values[0])
        with suppress(CuteError):
            producer.send(values[1]).result()

    with Client([failing], timeout=0.2) as log:
        producer = log.producer("s", batch_bytes=3 * SIZE, linger_ms=50)
        futures = [producer.send(Record(large(), b"k")), producer.send_many([large()] * 7)]
        drain_blocking(producer)
        until_blocking(lambda: held() == 0)
        assert all(isinstance(future.exception(), CuteError) for future in futures)
        check_only_the_last()
        with pytest.raises(CuteError):
            producer.close()
        until_blocking(lambda: held() == 0)


async def test_async_producer_keeps_no_failed_records(
    failing: str, held: Callable[[], int]
) -> None:
    async def check_only_the_last() -> None:
        values = [large(), large()]
        await producer.send(values[0])
        with suppress(CuteError):
            await (await producer.send(values[1]))

    async with AsyncClient([failing], timeout=0.2) as log:
        producer = log.producer("s", batch_bytes=3 * SIZE, linger_ms=50)
        futures = [await producer.send(large()), await producer.send_many([large()] * 7)]
        await drain(producer)
        await until(lambda: held() == 0)
        assert all(isinstance(future.exception(), CuteError) for future in futures)
        await check_only_the_last()
        with pytest.raises(CuteError):
            await producer.close()
        await until(lambda: held() == 0)


def test_blocking_producer_keeps_the_frames_of_few_raised_failures(
    remote: ScriptedNode, held: Callable[[], int]
) -> None:
    def check_only_the_last() -> None:
        value = large()
        producer.send(value[:1])
        futures = [producer.send("last")]
        drain_blocking(producer)
        with suppress(UnknownStream):
            futures.pop().result()

    remote.plays = [MISSING] * BATCHES
    with Client([remote.url]) as log:
        producer = log.producer("s", batch_records=2, linger_ms=60_000)
        for _ in range(BATCHES):
            check_only_the_last()
        until_blocking(lambda: held() <= TRACEBACKS_MAX + 1)
        with pytest.raises(UnknownStream):
            producer.close()
        until_blocking(lambda: held() == 0)


@pytest.mark.parametrize("unchecked_count", [1, 3], ids=["one batch", "two batches"])
async def test_async_producer_keeps_the_frames_of_few_raised_failures(
    remote: ScriptedNode, held: Callable[[], int], unchecked_count: int
) -> None:
    """With two batches, the future of `send_many` gets a failure that has been raised already."""

    async def check_only_one() -> None:
        value = large()
        futures = [await producer.send(value[:1])]
        await producer.send_many(["unchecked"] * unchecked_count)
        with suppress(UnknownStream):
            await futures.pop()

    remote.plays = [MISSING] * 2 * BATCHES
    async with AsyncClient([remote.url]) as log:
        producer = log.producer("s", batch_records=2, in_flight=1)
        for _ in range(BATCHES):
            await check_only_one()
            await drain(producer)
        await until(lambda: held() <= TRACEBACKS_MAX + 1)
        with pytest.raises(UnknownStream):
            await producer.close()
        await until(lambda: held() == 0)


def test_single_appends_keep_no_failed_records(failing: str, held: Callable[[], int]) -> None:
    with Client([failing], timeout=0.2) as log:
        for append in (
            lambda: log.produce("s", large()),
            lambda: log.produce("s", large(), idempotency_key="k"),
            lambda: log.transact([TxAppend("s", large())]),
        ):
            with suppress(CuteError):
                append()
                pytest.fail("expected a failure")
        until_blocking(lambda: held() == 0)


def test_handler_keeps_no_refused_lines(remote: ScriptedNode, held: Callable[[], int]) -> None:
    remote.plays = [MISSING] * 100
    handler = LogHandler([remote.url], "s", create=False)
    for _ in range(3):
        handler.handle(
            logging.makeLogRecord({"name": "app", "levelname": "INFO", "msg": "x" * SIZE})
        )
        handler.flush()
    until_blocking(lambda: held() == 0)
    handler.close()


def test_failure_that_closing_raises_keeps_no_records(
    remote: ScriptedNode, held: Callable[[], int]
) -> None:
    def send() -> None:
        value = large()
        with log.producer("s") as producer:
            producer.send(value)

    remote.plays = [MISSING]
    with Client([remote.url]) as log:
        with suppress(UnknownStream):
            send()
            pytest.fail("expected a failure")
        until_blocking(lambda: held() == 0)


async def test_aborted_producer_keeps_no_records(
    remote: ScriptedNode, held: Callable[[], int]
) -> None:
    """Its batches are in flight, queued, and in a `send_many` that was cancelled as it waited."""
    remote.plays = [Plays.after(asyncio.Event())] * 2
    async with AsyncClient([remote.url]) as log:
        producer = log.producer("s", in_flight=2, buffer_bytes=5 * SIZE)
        future = await producer.send(large())
        sending = [asyncio.create_task(producer.send_many(large() for _ in range(9)))]
        await until(lambda: len(remote.appends) == 2)
        sending[0].cancel()
        with suppress(asyncio.CancelledError):
            await sending.pop()
        await producer.abort()
        await until(lambda: held() == 0)
        assert isinstance(future.exception(), CuteError)


async def test_futures_that_are_checked_late_are_forgotten_with_the_next_batch(
    remote: ScriptedNode, held: Callable[[], int]
) -> None:
    async def check_after_a_flush() -> None:
        value = large()
        futures = [await producer.send(value)]
        await drain(producer)
        with suppress(UnknownStream):
            futures.pop().result()

    remote.plays = [MISSING]
    async with AsyncClient([remote.url]) as log, log.producer("s") as producer:
        await check_after_a_flush()
        await (await producer.send(b"next"))
        await until(lambda: held() == 0)


# --- the failures themselves


def test_blocking_futures_share_the_failure_that_closing_raises(remote: ScriptedNode) -> None:
    remote.plays = [MISSING]
    with Client([remote.url]) as log:
        producer = log.producer("s", linger_ms=60_000)
        futures = [producer.send("a"), producer.send("b"), producer.send_many(["c", "d"])]
        with pytest.raises(UnknownStream) as raised:
            producer.close()
    assert all(future.exception() is raised.value for future in futures)


async def test_async_futures_share_the_failure_that_closing_raises(remote: ScriptedNode) -> None:
    remote.plays = [MISSING]
    async with AsyncClient([remote.url]) as log:
        producer = log.producer("s", linger_ms=60_000)
        futures = [await producer.send("a"), await producer.send_many(["b", "c"])]
        with pytest.raises(UnknownStream) as raised:
            await producer.close()
    assert all(future.exception() is raised.value for future in futures)


def test_failure_that_leaves_the_block_keeps_its_traceback_until_it_is_handled(
    remote: ScriptedNode, held: Callable[[], int]
) -> None:
    """Many batches fail after it was raised, and closing raises it again."""

    def check_the_first() -> None:
        value = large()
        with log.producer("s", batch_records=2, linger_ms=60_000) as producer:
            futures = [producer.send(value[:1])]
            producer.send("unchecked")
            drain_blocking(producer)
            try:
                futures.pop().result()
            finally:
                producer.send_many(["later"] * 2 * BATCHES)
                drain_blocking(producer)

    remote.plays = [MISSING] * 10 * BATCHES
    functions = []
    with Client([remote.url]) as log:
        try:
            check_the_first()
        except UnknownStream as failure:
            functions = [frame.name for frame in traceback.extract_tb(failure.__traceback__)]
        assert functions[-2:] == ["check_the_first", "result"]
        until_blocking(lambda: held() == 0)


def test_failure_that_is_raised_last_keeps_its_traceback_and_so_does_the_programs_error(
    remote: ScriptedNode,
) -> None:
    def fail_a_batch() -> Future[int]:
        future = producer.send("a")
        producer.send("unchecked")
        drain_blocking(producer)
        return future

    def raise_newer_ones() -> None:
        for _ in range(TRACEBACKS_MAX + 2):
            with suppress(UnknownStream):
                fail_a_batch().result()
        fail_a_batch()

    remote.plays = [MISSING] * 10 * BATCHES
    with Client([remote.url]) as log:
        producer = log.producer("s", batch_records=2, linger_ms=60_000)
        oldest = fail_a_batch()
        raise_newer_ones()
        try:
            int("x")
        except ValueError as error:
            own = error
            with suppress(UnknownStream):
                oldest.result()
        for _ in range(3):
            fail_a_batch()
        assert oldest.exception().__traceback__ is not None
        raise_newer_ones()
        until_blocking(lambda: oldest.exception().__traceback__ is None)
        assert (oldest.exception().__context__, own.__traceback__ is None) == (None, False)
        with pytest.raises(UnknownStream):
            producer.close()


def test_each_future_has_the_failure_with_its_details(remote: ScriptedNode) -> None:
    remote.plays = [Plays.refuse(413, "record_too_large", limit_bytes=7)]
    with Client([remote.url]) as log, log.producer("s", linger_ms=60_000) as producer:
        futures = [producer.send("a"), producer.send_many(["b", "c"])]
        drain_blocking(producer)
        failures = [future.exception() for future in futures]
    for failure in [*failures, copy.deepcopy(failures[0])]:
        assert type(failure) is RecordTooLarge
        assert "it is record_too_large" in str(failure)
        assert (failure.request_id, failure.facts["limit_bytes"]) == ("r1", 7)


def test_failure_that_leaves_the_block_is_not_noted_on_itself(remote: ScriptedNode) -> None:
    def check_only_the_last() -> None:
        with log.producer("s", batch_records=2, linger_ms=60_000) as producer:
            producer.send("a")
            producer.send("b")
            last = producer.send("c"), producer.send("d")
            drain_blocking(producer)
            last[1].result()

    remote.plays = [None, MISSING]
    with Client([remote.url]) as log, pytest.raises(UnknownStream) as raised:
        check_only_the_last()
    assert not hasattr(raised.value, "__notes__")


def test_exception_that_the_program_is_handling_keeps_its_traceback(remote: ScriptedNode) -> None:
    async def send() -> BaseException | None:
        async with AsyncClient([remote.url]) as log, log.producer("s") as producer:
            future = await producer.send("a")
            await drain(producer)
            return future.exception()

    remote.plays = [MISSING]
    try:
        raise KeyError
    except KeyError:
        assert isinstance(asyncio.run(send()), UnknownStream)
        assert sys.exc_info()[2] is not None


def test_unchecked_failures_keep_their_count_and_first_cause(
    remote: ScriptedNode, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(unchecked_failures, "FUTURES_MAX", 2)
    too_large = Plays.refuse(413, "record_too_large")
    remote.plays = [MISSING, too_large, *[MISSING] * 9, None, MISSING]
    log = Client([remote.url])
    producer: Any = log.producer("s", batch_records=1, in_flight=1)
    assert isinstance(producer.send("checked").exception(), UnknownStream)
    producer.send_many(["a", "b", "c"])
    for _ in range(7):
        producer.send("d")
    assert isinstance(producer.send_many(["written", "not"]).exception(), MixedOutcome)
    with pytest.raises(RecordTooLarge):
        log.close()
    (line,) = (line for line in caplog.messages if "not acknowledged" in line)
    assert "record_too_large" in line
    assert "not acknowledged: 10 (" in line


async def test_cancelled_calls_do_not_displace_unchecked_failures(
    remote: ScriptedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(unchecked_failures, "FUTURES_MAX", 1)
    remote.plays = [MISSING] * 3
    async with AsyncClient([remote.url]) as log:
        producer = log.producer("s", buffer_bytes=1500)
        for _ in range(2):
            sending = asyncio.create_task(producer.send_many([b"x" * 1000] * 2))
            while not producer._buffered_bytes:  # until the second value waits for room
                await asyncio.sleep(0)
            sending.cancel()
            await drain(producer)
        await producer.send("unchecked")
        with pytest.raises(UnknownStream):
            await producer.close()
