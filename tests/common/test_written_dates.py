"""Dates as people and spreadsheets write them."""

from __future__ import annotations

from datetime import UTC, datetime

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cute_logger.common.moments import LocalTimeMode, due_ms, parse_moment, to_ms

ONE_PM = to_ms(datetime(2026, 1, 31, 13, tzinfo=UTC))
DATES = (
    *("31.01.2026", "31.1.2026", "31. 1. 2026", "2026/1/31", "2026.01.31", "2026-Jan-31"),
    *("31 Jan 2026", "31 january 2026", "31-Jan-2026", "31-Jan-26", "31JAN2026", "31. Jan. 2026"),
    *("Jan 31 2026", "Jan. 31, 2026", "January 31st, 2026", "31st of January, 2026"),
    *("Sat, 31 Jan 2026", "Saturday, January 31, 2026", "Sat 31.01.2026", "31\xa0Jan\xa02026"),
)
CLOCKS = (
    *(" 13:00Z", ", 13:00:00 UTC", " 14:00 +01:00", " 13:00:00.000 GMT", " 14:00 GMT+0100"),
    *(" 1:00 PM UTC", " at 1pm UTC", " 1:00:00\u202fp.m. +0000", " 8:00 am -0500"),
)


@pytest.mark.parametrize("date", DATES)
def test_each_date_goes_with_each_clock(date: str) -> None:
    assert {clock: parse_moment(date + clock) for clock in CLOCKS} == dict.fromkeys(CLOCKS, ONE_PM)
    assert parse_moment(date, LocalTimeMode.ALL) == parse_moment("2026-01-31", LocalTimeMode.ALL)
    with pytest.raises(ValueError, match="has no time zone"):
        parse_moment(f"{date} 13:00")


@pytest.mark.parametrize(
    ("text", "iso"),
    [
        ("Jan 1 2000 12:05 AM", "2000-01-01 00:05"),
        ("Jan 1 2000 12:05 PM", "2000-01-01 12:05"),
        ("01.02.2026", "2026-02-01"),
        ("3 Sept 99", "1999-09-03"),
        ("Sat Jan  3 13:00:05 2026", "2026-01-03 13:00:05"),
        ("Sat Jan 31 01:00:05 PM UTC 2026", "2026-01-31 13:00:05Z"),
        ("2026/1/31 T9:00 +0100 CET", "2026-01-31 08:00Z"),
        ("31JAN2026:13:00:05", "2026-01-31 13:00:05"),
    ],
)
def test_special_forms(text: str, iso: str) -> None:
    assert parse_moment(text, LocalTimeMode.ALL) == parse_moment(iso, LocalTimeMode.ALL)


@pytest.mark.parametrize(
    "text",
    [
        *("01/02/2026", "01-02-2026", "31.01.26", "01.31.2026", "31 Feb 2026", "Jan 2026"),
        *("Jan 31 13:00", "31 Jan 13:00", "31 Jan 11 pm", "31 Janu 2026", "31 Jan 202"),
        *("31 Jan 2026 13", "31 Jan 2026 13:00 PM", "31 Jan 2026 0:30 AM", "31 Jan 2026 25:00"),
        *("31 Jan 2026 13:00 CST", "Foo 31 Jan 2026", "31.01.2026 13.00"),
    ],
)
def test_ambiguous_or_invalid_date_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match="is not a valid time"):
        parse_moment(text, LocalTimeMode.ALL)


@pytest.mark.parametrize(
    ("text", "month"),
    [
        ("31.02.2026 13:00", "February 2026 has 28"),
        ("2024-02-30T13:00:00Z", "February 2024 has 29"),
        ("31-Apr-26", "April 2026 has 30"),
    ],
)
def test_error_says_that_the_day_does_not_exist(text: str, month: str) -> None:
    with pytest.raises(ValueError, match=f"the day does not exist, since {month} days$"):
        parse_moment(text, LocalTimeMode.ALL)


@pytest.mark.parametrize("text", ["28.02.2026 25:00", "01.31.2026", "31 Janu 2026", "1.1.0000"])
def test_other_mistakes_are_not_blamed_on_the_day(text: str) -> None:
    with pytest.raises(ValueError, match="is not a valid time: expected"):
        parse_moment(text, LocalTimeMode.ALL)


@given(
    st.datetimes(datetime(1971, 1, 1), datetime(2068, 1, 1), timezones=st.just(UTC)),
    st.sampled_from(["%d.%m.%Y", "%d %b %Y", "%A, %B %d, %Y", "%d-%b-%y", "%Y/%m/%d"]),
    st.sampled_from(["%H:%M:%S.%f", "%I:%M:%S.%f %p"]),
)
def test_formatted_time_is_read_back(moment: datetime, date: str, clock: str) -> None:
    assert parse_moment(moment.strftime(f"{date} {clock} %z")) == to_ms(moment)


@pytest.mark.parametrize("start", ["2026-01-31 01:00:00", "2026-01-31T01:00:00", "20260131T010000"])
@pytest.mark.parametrize("end", [" PM UTC", "PM+00:00", "0 p.m. Z", " pm +0000"])
def test_half_of_the_day_counts_after_microseconds(start: str, end: str) -> None:
    text = f"{start}.000000{end}"
    assert parse_moment(text) == due_ms(text) == ONE_PM


@pytest.mark.parametrize(
    ("clock", "hour"),
    [("12:00:00.000000 AM", 0), ("12:00:00.000000 PM", 12), ("13:00:00.000000 PM", 13)],
)
@pytest.mark.parametrize("day", ["2026-01-31", "yesterday"])
def test_hour_of_a_clock_with_microseconds(day: str, clock: str, hour: int) -> None:
    assert parse_moment(f"{day} {clock} UTC") % 86_400_000 == hour * 3_600_000


@pytest.mark.parametrize("zone", [" GMT", " UTC", " CET", "GMT", ". CET "])
def test_half_of_the_day_counts_before_a_named_offset(zone: str) -> None:
    text = f"2026-01-31 02:00:00.000000 PM{zone}+01:00"
    assert parse_moment(text) == due_ms(text) == ONE_PM


def test_name_of_a_zone_is_no_half_of_the_day() -> None:
    assert parse_moment("2026-01-31 12:00:00.000000 AMT-01:00") == ONE_PM
