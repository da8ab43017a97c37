from __future__ import annotations

import re
import time
from datetime import UTC, datetime, timedelta, timezone

import pytest

from cute_logger.common.moments import (
    END_MS,
    LocalTimeMode,
    moment_ms,
    moment_text,
    parse_moment,
    parse_position,
)

NOON = 1_769_860_800_000
"""2026-01-31, 12:00 UTC."""
DAY_MS = 86_400_000


@pytest.fixture
def in_berlin(monkeypatch):
    monkeypatch.setenv("TZ", "Europe/Berlin")
    time.tzset()
    yield
    monkeypatch.undo()
    time.tzset()


@pytest.mark.parametrize(
    "text",
    [
        str(NOON),
        f"@{NOON // 1000}",
        "2026-01-31T12:00:00Z",
        "2026-01-31 12:00 UTC",
        "2026-01-31T13:00:00+01:00",
        "2026-01-31T13:00:00 01:00",
        "2026-01-31 13:00:00 +0100",
        "2026-01-31T12:00:00.000000001Z",
        "20260131T120000.000Z",
    ],
)
def test_a_time_with_a_zone_is_the_same_everywhere(text) -> None:
    assert parse_moment(text) == NOON


@pytest.mark.parametrize(
    ("text", "ago_ms"),
    [("now", 0), ("-10m", 600_000), ("−10 min", 600_000), ("10 minutes ago", 600_000)],
)
def test_times_count_back_from_now(text, ago_ms) -> None:
    assert parse_moment(text) == pytest.approx(time.time() * 1000 - ago_ms, abs=60_000)


def test_start_and_end_keywords_parse_as_times() -> None:
    assert (parse_position("start"), parse_position("end")) == (0, END_MS)
    assert (parse_position("earliest"), parse_position("latest")) == (0, END_MS)
    assert parse_moment("-1000000d") == parse_moment("1960-01-01T00:00Z") == 0


def test_time_without_a_zone_is_local_when_allowed(in_berlin) -> None:
    assert parse_moment("2026-01-31 13:00", LocalTimeMode.ALL) == NOON
    today = datetime.now().replace(hour=0, minute=0, second=0, microsecond=0)
    nine = parse_moment("9:00", LocalTimeMode.WORDS)
    assert nine == (today + timedelta(hours=9)).timestamp() * 1000
    yesterday = parse_moment("yesterday", LocalTimeMode.WORDS)
    assert yesterday == (today - timedelta(days=1)).timestamp() * 1000
    assert parse_moment("yesterday 09:00Z") % DAY_MS == 9 * 3_600_000
    for text, local in (
        ("yesterday", LocalTimeMode.NONE),
        ("9:00", LocalTimeMode.NONE),
        ("2026-01-31", LocalTimeMode.WORDS),
    ):
        with pytest.raises(ValueError, match="no time zone"):
            parse_moment(text, local)


@pytest.mark.parametrize("text", ["2026-03-29 02:30", "2026-10-25 02:30"])
def test_nonexistent_or_ambiguous_local_time_is_refused(text, in_berlin) -> None:
    with pytest.raises(ValueError, match="clocks change"):
        parse_moment(text, LocalTimeMode.ALL)


@pytest.mark.parametrize("text", ["10m", "10 minutes", "1h30m"])
def test_duration_without_a_minus_sign_gets_a_hint(text) -> None:
    with pytest.raises(ValueError, match=f"minus, as in -{text}"):
        parse_moment(text, LocalTimeMode.ALL)


NO_TIMES = ("", "soon", "01/31/2026", "1769860800.5", "-10", "-6M", "25:00", "1769860800000000")


@pytest.mark.parametrize("text", NO_TIMES)
def test_invalid_time_is_refused(text) -> None:
    with pytest.raises(ValueError, match=r"not a valid time|no unit|months|ms since"):
        parse_moment(text, LocalTimeMode.ALL)


def test_arguments_are_numbers_texts_and_datetimes_with_a_zone() -> None:
    berlin = timezone(timedelta(hours=1))
    for value in (NOON, "2026-01-31T12:00Z", datetime(2026, 1, 31, 13, tzinfo=berlin)):
        assert moment_ms("timestamp", value) == NOON
    with pytest.raises(ValueError, match=r"timestamp: .* no time zone"):
        moment_ms("timestamp", datetime(2026, 1, 31))
    for value in (None, True, 1.5):
        with pytest.raises(TypeError, match="timestamp: "):
            moment_ms("timestamp", value)


def test_times_round_trip_in_the_local_zone(in_berlin) -> None:
    assert moment_text(NOON) == "2026-01-31 13:00:00+01:00"
    assert parse_moment(moment_text(NOON + 1)) == NOON
    assert datetime.fromisoformat(moment_text(NOON)) == datetime(2026, 1, 31, 12, tzinfo=UTC)
    assert moment_text(END_MS) == f"{END_MS} ms"


def test_examples_in_the_time_error_parse_without_a_local_zone() -> None:
    with pytest.raises(ValueError, match="not a valid time: expected one such as") as refused:
        parse_moment("whenever")
    named = str(refused.value).partition("such as ")[2]
    for example in re.split(r" \(.*?\), | or ", named):
        assert parse_moment(example) > 0
