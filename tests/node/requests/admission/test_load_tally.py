"""Lasting overload is told from a burst, and the streams that cause it from its victims."""

from __future__ import annotations

from cute_logger.common.health.model import Overload
from cute_logger.node.requests.admission.load_tally import LASTING_S, WINDOW_S, LoadTally


class Clock:
    now = 1_000.0

    def __call__(self) -> float:
        return self.now


def test_lasting_refusals_name_the_heavy_stream_until_they_end() -> None:
    tally = LoadTally(clock := Clock())
    for _ in range(LASTING_S):
        assert tally.overload() is None
        clock.now += 1
        tally.count_refusal("logs", 1_000_000)
        for _ in range(9):
            tally.count_refusal("orders", 100)
    assert tally.overload() == Overload(150, 0, 0, {"logs": 15_000_000})
    clock.now += WINDOW_S - LASTING_S + 1
    assert tally.overload() is None


def test_senders_that_give_up_in_waves_are_a_lasting_overload() -> None:
    tally = LoadTally(clock := Clock())
    tally.count_drop("logs", 500, waited_s=10)
    assert tally.overload() is None
    clock.now += 10
    tally.count_wait(None, 500, waited_s=10)
    assert tally.overload() == Overload(0, 1, 1, {"logs": 500})


def test_bursts_and_short_waits_are_no_overload() -> None:
    tally = LoadTally(clock := Clock())
    for second in range(120):
        clock.now += 1
        tally.count_wait("logs", 1_000_000, waited_s=0.9)
        for _ in range(100 if second % 30 < 8 else 0):
            tally.count_refusal("logs", 1_000_000)
        assert tally.overload() is None
    assert tally.totals == {"refused": 3_200, "dropped": 0, "delayed": 0}
