"""The disk forecast reports the time left under steady growth, and ignores a one-off import."""

from __future__ import annotations

from collections.abc import Callable, Iterable

import pytest

from cute_logger.replication.runtime import clock
from cute_logger.replication.state.retention import growth_limits
from cute_logger.replication.state.segment_table import SegmentRow, Segments
from cute_logger.replication.state.stream import Stream
from cute_logger.replication.streams.disk.forecast import HOUR_S, Forecast

GB = 10**9
HOUR_MS = 3_600_000


@pytest.fixture
def after(monkeypatch: pytest.MonkeyPatch) -> Callable[..., float | None]:
    """A function that takes the GB written in each hour, and forecasts the hours to fill 300 GB."""

    def after(taken_gb: Iterable[int], ends: Iterable[tuple[float, float]] = ()) -> float | None:
        now, free_gb = 0.0, 10_000
        monkeypatch.setattr(clock, "now", lambda: now)
        forecast = Forecast(lambda: [[], ends])
        forecast.add_sample(free_gb * GB)
        for hour, gb in enumerate(taken_gb, 1):
            now, free_gb = hour * HOUR_S, free_gb - gb
            forecast.add_sample(free_gb * GB)
        for _ in range(3):
            forecast.poll()
        gone_in_s = forecast.full_in_s(300 * GB)
        return None if gone_in_s is None else gone_in_s / HOUR_S

    return after


def test_disk_forecast_needs_hours_of_growth(after) -> None:
    assert after([]) is None
    assert after([10] * 5) is None, "five hours are too few"
    assert after([10] * 6) == pytest.approx(30)
    assert after([10] * 6 + [0]) is None, "it does not fill any more"


def test_disk_forecast_ignores_a_one_off_import(after) -> None:
    assert after([0, 0, 200, 200, 200, 0]) is None
    assert after([1, 1, 200, 200, 1, 1]) == pytest.approx(300), "the slowest hour counts"


def test_disk_forecast_counts_a_nightly_import(after) -> None:
    night = [0] * 20 + [100, 20, 0, 0]
    assert after(night * 2) is None
    assert after(night * 3) == pytest.approx(60)


def test_disk_forecast_accounts_for_retention(after) -> None:
    paces = [10] * 6

    def ends(hours: float, gb_an_hour: float) -> list[tuple[float, float]]:
        return [(hours * HOUR_S, gb_an_hour * GB / HOUR_S)]

    assert after(paces, ends(40, 10)) == pytest.approx(30), "that is too late"
    assert after(paces, ends(10, 10)) is None
    assert after(paces, ends(10, 5)) == pytest.approx(10 + 200 / 5)


def stream(hours: int, **config: int) -> Stream:
    """Return a stream that got 1 GB in 1,000 records in each of `hours` hours."""
    made = Stream(1, "s", {name.replace("_", "."): value for name, value in config.items()})
    made.segments = Segments(
        SegmentRow(1000 * hour, 1000 * hour + 1000, GB, hour * HOUR_MS, (hour + 1) * HOUR_MS)
        for hour in range(hours)
    )
    return made


@pytest.mark.parametrize(
    ("config", "left_hours"),
    [
        ({"retention_ms": 24 * HOUR_MS}, 15),
        ({"retention_bytes": 16 * GB}, 6),
        ({"retention_records": 12_000}, 2),
        ({"retention_ms": 24 * HOUR_MS, "retention_bytes": 16 * GB}, 6),
    ],
)
def test_growth_ends_when_retention_starts_to_apply(
    config: dict[str, int], left_hours: int
) -> None:
    ((end_s, pace),) = growth_limits([stream(10, **config)], 10 * HOUR_MS)
    assert end_s / HOUR_S == pytest.approx(left_hours, abs=0.01)
    assert pace * HOUR_S == pytest.approx(GB, rel=0.01)


def test_streams_without_a_predictable_end_of_growth_are_omitted() -> None:
    held = stream(10, retention_ms=5 * HOUR_MS)
    endless = stream(10)
    compacted = stream(10, retention_ms=24 * HOUR_MS)
    compacted.config["cleanup.policy"] = "compact"
    empty = Stream(2, "empty", {"retention.ms": HOUR_MS})
    quiet = stream(10, retention_ms=48 * HOUR_MS)
    assert not [*growth_limits([held, endless, compacted, empty], 10 * HOUR_MS)]
    assert not [*growth_limits([quiet], 20 * HOUR_MS)]


def test_there_is_no_forecast_beyond_a_century(after) -> None:
    assert after([0.001] * 6) == pytest.approx(300_000)
    assert after([0.0001] * 6) is None
