"""The event loop's stall monitor, on clocks that the tests advance."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from functools import partial

import pytest

from cute_logger.node import event_loop
from cute_logger.node.event_loop import StallStats, new_event_loop, stall_stats
from cute_logger.node.http.handlers.metrics import _event_loop_metrics

pytestmark = pytest.mark.interpreter


class Clocks:
    cpu_s = elapsed_s = 0.0

    def compute(self, seconds: float) -> None:
        self.cpu_s += seconds
        self.elapsed_s += seconds

    def wait(self, seconds: float) -> None:
        self.elapsed_s += seconds


@pytest.fixture
def clocks(monkeypatch) -> Clocks:
    clocks = Clocks()
    monkeypatch.setattr(event_loop, "thread_time", lambda: clocks.cpu_s)
    monkeypatch.setattr(event_loop, "monotonic", lambda: clocks.elapsed_s)
    return clocks


@pytest.fixture
def runner(clocks) -> Iterator[asyncio.Runner]:
    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        yield runner


async def one_iteration(*callbacks) -> StallStats:
    for callback in callbacks:
        asyncio.get_running_loop().call_soon(callback)
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    return stall_stats()


def test_stall_names_the_coroutine_and_shows_in_the_metrics(runner, clocks, caplog) -> None:
    async def busy() -> None:
        await asyncio.sleep(0.001)
        clocks.compute(0.25)

    async def scrape() -> dict[str, float]:
        return {
            sample.name: sample.value for each in _event_loop_metrics() for sample in each.samples
        }

    runner.run(busy())
    assert caplog.messages == [
        f"event loop stalled for 250 ms of CPU time, 250 ms of it in {busy.__qualname__}"
    ]
    assert runner.run(scrape()) == {
        "cute_event_loop_stall_seconds_max": 0.25,
        "cute_event_loop_stalls_total": 1,
    }


def test_callbacks_of_one_iteration_add_up(runner, clocks, caplog) -> None:
    def small() -> None:
        clocks.compute(0.0625)

    callbacks = [small, partial(clocks.compute, 0.125), partial(clocks.wait, 5), small]
    assert runner.run(one_iteration(*callbacks)) == StallStats(longest_s=0.25, count=1)
    assert caplog.messages == [
        "event loop stalled for 250 ms of CPU time, 125 ms of it in Clocks.compute"
    ]


def test_stall_in_a_transport_without_a_protocol_is_reported(runner, clocks, caplog) -> None:
    class Closed(asyncio.Transport):
        """Like asyncio's TLS transport after its second `close`: `get_protocol` raises."""

        def close(self) -> None:
            clocks.compute(0.25)

    assert runner.run(one_iteration(Closed().close)).count == 1
    assert caplog.messages[0].endswith("Closed.close")


def test_waiting_and_work_outside_the_loop_are_not_stalls(runner, clocks, caplog) -> None:
    for _ in range(3):
        clocks.compute(1)
        measured = runner.run(
            one_iteration(partial(clocks.wait, 5), partial(clocks.compute, 0.125))
        )
    assert measured == StallStats(longest_s=0.125, count=0)
    assert caplog.messages == []


def test_warnings_are_rate_limited_except_for_a_new_maximum(runner, clocks, caplog) -> None:
    for seconds in (0.5, 0.25, 0.5, 1, 0.25):
        measured = runner.run(one_iteration(partial(clocks.compute, seconds)))
    assert measured == StallStats(longest_s=1, count=5)
    clocks.wait(event_loop.QUIET_S)
    runner.run(one_iteration(partial(clocks.compute, 0.25)))
    assert [each.args[0] for each in caplog.records] == [500, 1000, 250]
