"""A blocking producer that is no longer referenced closes itself; async ones get a warning."""

from __future__ import annotations

import asyncio
import concurrent.futures
import gc
import weakref
from collections.abc import Iterator

import pytest

from cute_logger.client import AsyncClient, Client, SyncProducer, UnknownStream
from cute_logger.client.producer import producer as producer_module
from support.scripted_node import Plays, ScriptedNode
from support.waiting import DEADLINE_S, until_blocking

pytestmark = pytest.mark.interpreter

MISSING = Plays.refuse(404, "unknown_stream")


@pytest.fixture
def log(remote: ScriptedNode) -> Iterator[Client]:
    gc.disable()
    with Client([remote.url]) as client:
        yield client
    gc.enable()


def until_all_closed(log: Client) -> None:
    until_blocking(lambda: not log._client._producers)


def test_dropped_producer_sends_its_records_and_is_freed(remote: ScriptedNode, log: Client) -> None:
    remote.plays = [Plays.refuse(503, "no_leader")] * 2
    producer = log.producer("s")
    futures = producer.send("a"), producer.send_many(["b", "c"])
    inner = weakref.ref(producer._producer)
    del producer
    assert [future.result(DEADLINE_S) for future in futures] == [0, [1, 2]]
    until_blocking(lambda: inner() is None)


def test_dropped_producer_of_an_unused_client_is_freed(log: Client) -> None:
    inner = weakref.ref(log.producer("s")._producer)
    assert inner() is None
    assert not log._thread.is_running


def test_dropped_producer_logs_unchecked_failures_once(
    remote: ScriptedNode, log: Client, caplog: pytest.LogCaptureFixture
) -> None:
    remote.plays = [MISSING]
    future = log.producer("s").send_many(["a", "b"])
    until_blocking(lambda: "not acknowledged: 2 (" in caplog.text)
    assert isinstance(future.exception(), UnknownStream)
    log.close()
    (line,) = (line for line in caplog.messages if "not acknowledged" in line)
    assert "unknown_stream" in line


def test_failure_that_a_thread_waits_for_is_not_logged(
    remote: ScriptedNode,
    log: Client,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def refuse_when_awaited(*request: object) -> object:
        while not (futures and futures[0]._listeners):
            await asyncio.sleep(0.005)
        return await MISSING(*request)

    monkeypatch.setattr(producer_module, "CHECKING_S", 0)
    futures = []
    remote.plays = [refuse_when_awaited]
    futures.append(log.producer("s").send("a"))
    with pytest.raises(UnknownStream):
        futures[0].result(DEADLINE_S)
    until_all_closed(log)
    log.close()
    assert "not acknowledged" not in caplog.text


def test_program_has_a_moment_to_check_and_closing_does_not_wait_for_it(
    remote: ScriptedNode,
    log: Client,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(producer_module, "CHECKING_S", 3600)
    monkeypatch.setattr("cute_logger.client.blocking.loop_thread.ENDING_S", 3600)
    remote.plays = [MISSING]
    future = log.producer("s").send("a")
    concurrent.futures.wait([future], DEADLINE_S)
    log.stream("s")
    assert isinstance(future.exception(), UnknownStream)
    log.close()
    assert "not acknowledged" not in caplog.text


@pytest.mark.parametrize("is_closed_first", [False, True])
def test_finalizer_in_a_cycle_can_still_send(
    remote: ScriptedNode, log: Client, is_closed_first: bool
) -> None:
    class Session:
        def __init__(self, producer: SyncProducer) -> None:
            self.producer = producer
            self.cycle = self

        def __del__(self) -> None:
            if is_closed_first:
                until_all_closed(log)
            futures.append(self.producer.send("last"))

    futures = []
    Session(log.producer("s")).producer.send_many(["first"])
    gc.collect()
    assert futures[0].result(DEADLINE_S) == 1
    assert remote.values == [b"first", b"last"]
    until_blocking(lambda: gc.collect() >= 0 and not log._client._producers)


@pytest.mark.parametrize(
    ("count", "streams", "warnings"), [(100, 1, 0), (300, 1, 1), (1000, 1000, 0), (1100, 1100, 1)]
)
async def test_many_open_async_producers_get_one_warning(
    node: ScriptedNode, caplog: pytest.LogCaptureFixture, count: int, streams: int, warnings: int
) -> None:
    async with AsyncClient([node.url]) as log:
        for number in range(count):
            log.producer(f"s{number % streams}")
    assert caplog.text.count("open producers (stream s") == warnings


async def test_closed_and_blocking_producers_get_no_warning(
    node: ScriptedNode, caplog: pytest.LogCaptureFixture
) -> None:
    async with AsyncClient([node.url]) as log:
        for _ in range(300):
            await log.producer("s").close()
    with Client([node.url]) as blocking:
        producers = [blocking.producer("s") for _ in range(300)]
        assert len(blocking._client._producers) == len(producers)
    assert "open producers" not in caplog.text
