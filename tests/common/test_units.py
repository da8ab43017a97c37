from __future__ import annotations

import re
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cute_logger.common.units import (
    approx_duration,
    approx_size,
    duration_text,
    parse_count,
    parse_duration_ms,
    parse_size,
    parse_span_ms,
    size_text,
)

NUMBERS = st.integers(-1, 2**53)


@pytest.mark.parametrize(
    ("text", "size"),
    [
        ("0", 0),
        ("4096", 4096),
        ("-1", -1),
        ("10b", 10),
        ("512 bytes", 512),
        ("512KiB", 512 * 1024),
        ("64MiB", 64 * 1024**2),
        ("64mib", 64 * 1024**2),
        ("64Mi", 64 * 1024**2),
        ("1 GiB", 1024**3),
        ("2TiB", 2 * 1024**4),
        ("5KB", 5000),
        ("5MB", 5_000_000),
        ("10G", 10 * 1000**3),
        ("1.5GB", 1_500_000_000),
        ("1.5\u202fGB", 1_500_000_000),
        ("\uff16\uff14MiB", 64 * 1024**2),
    ],
)
def test_sizes_are_bytes(text, size) -> None:
    assert parse_size(text) == size


@pytest.mark.parametrize(
    ("text", "duration_ms"),
    [
        ("250", 250),
        ("500ms", 500),
        ("30s", 30_000),
        ("5m", 300_000),
        ("5min", 300_000),
        ("5 MIN", 300_000),
        ("90 min", 5_400_000),
        ("2h", 7_200_000),
        ("1h30m", 5_400_000),
        ("2h 30min", 9_000_000),
        ("7d", 604_800_000),
        ("7 days", 604_800_000),
        ("7\u00a0days", 604_800_000),
        ("1w", 604_800_000),
        (" 3 s ", 3000),
        ("PT1H", 3_600_000),
        ("P1DT12H30M", 131_400_000),
        ("PT0.5S", 500),
    ],
)
def test_durations_are_milliseconds(text, duration_ms) -> None:
    assert parse_duration_ms(text) == duration_ms


@pytest.mark.parametrize(
    "text",
    [
        "",
        "MiB",
        "1e3",
        "0x10",
        "7d",
        "1 2",
        "1 000",
        "٣",
        "1" * 20,
        "inf",
        "nan",
        "+5",
        "1.MB",
        "1.5",
        "1" * 60 + "!",
    ],
)
def test_invalid_size_is_refused_with_an_example(text) -> None:
    with pytest.raises(ValueError, match="64MiB"):
        parse_size(text)


@pytest.mark.parametrize(
    "text", ["", "ms", "1MiB", "1.5", "--1s", "1h30", "30m1h", "1d 2d", "P", "PT"]
)
def test_invalid_duration_is_refused_with_an_example(text) -> None:
    with pytest.raises(ValueError, match="500ms"):
        parse_duration_ms(text)


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("6M", "minutes or months"),
        ("1h 30M", "minutes or months"),
        ("P6M", "minutes or months"),
        ("6 months", "months"),
        ("1y", "years"),
        ("P1Y", "years"),
        ("1,5h", "comma"),
        ("9" * 19 + "w", "too large"),
    ],
)
def test_invalid_duration_error_gives_the_reason(text, why) -> None:
    with pytest.raises(ValueError, match=why):
        parse_duration_ms(text)


def test_a_span_has_a_unit_and_is_above_0() -> None:
    assert parse_span_ms("30 s") == 30_000
    for text, why in (("30", "no unit"), ("0s", "greater than 0"), ("-5m", "greater than 0")):
        with pytest.raises(ValueError, match=why):
            parse_span_ms(text)


@pytest.mark.parametrize("text", ["", "1s", "1k", "a"])
def test_a_count_has_no_unit(text) -> None:
    with pytest.raises(ValueError, match="whole number"):
        parse_count(text)


@given(NUMBERS)
def test_exact_formatting_round_trips(number) -> None:
    assert parse_size(size_text(number)) == number
    assert parse_duration_ms(duration_text(number)) == number


@given(NUMBERS)
def test_rounded_formatting_parses_back_within_its_precision(number) -> None:
    assert parse_size(approx_size(number)) == pytest.approx(number, rel=0.005)
    assert parse_duration_ms(approx_duration(number)) == pytest.approx(number, rel=0.005)


def test_units_page_matches_the_parser() -> None:
    page = (Path(__file__).parents[2] / "docs" / "reference" / "times.md").read_text()
    for title, parse in (("Durations", parse_duration_ms), ("Sizes", parse_size)):
        section = page.split(f"\n## {title}\n")[1].split("\n## ")[0]
        rows = re.findall(r"^\| (.+) \| ([0-9]+) \|$", section, re.MULTILINE)
        assert len(rows) >= 3
        for texts, number in rows:
            assert {parse(text) for text in re.findall("`(.+?)`", texts)} == {int(number)}
