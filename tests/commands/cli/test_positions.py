from __future__ import annotations

import time
from collections.abc import Iterator

import click
import pytest

from cute_logger.commands.cli.shared.option_types import (
    Position,
    PositionType,
    days_type,
    seconds_type,
    size_type,
)


@pytest.fixture
def utc(monkeypatch) -> Iterator[None]:
    monkeypatch.setenv("TZ", "UTC")
    time.tzset()
    yield
    monkeypatch.undo()
    time.tzset()


@pytest.mark.parametrize(
    ("text", "wanted"),
    [
        ("0", Position(offset=0)),
        ("-10", Position(offset=-10)),
        ("2026-01-31T12:00:00Z", Position(timestamp=1769860800000)),
        ("2026-01-31T13:00:00.250+01:00", Position(timestamp=1769860800250)),
        ("2026-01-31 12:00", Position(timestamp=1769860800000)),
        ("1769860800000", Position(timestamp=1769860800000)),
    ],
)
def test_an_integer_is_an_offset_and_a_date_a_time(text: str, wanted: Position, utc) -> None:
    assert PositionType().convert(text, None, None) == wanted


def test_time_without_a_zone_is_echoed_with_its_zone(utc, capsys) -> None:
    for text in ("2026-01-31 12:00", "1769860800000"):
        PositionType().convert(text, None, None)
        assert "2026-01-31 12:00:00+00:00" in capsys.readouterr().err
    PositionType().convert("1769860800", None, None)
    assert "for a time, use @1769860800" in capsys.readouterr().err
    for text in ("-10m", "2026-01-31T12:00:00Z", "-10"):
        PositionType().convert(text, None, None)
        assert not capsys.readouterr().err


@pytest.mark.parametrize("text", ["", "soon", "1.5", "0x10", "-6M"])
def test_invalid_position_is_a_usage_error(text: str) -> None:
    with pytest.raises(click.BadParameter):
        PositionType().convert(text, None, None)


@pytest.mark.parametrize(("text", "seconds"), [("90", 90), ("0.5", 0.5), ("1m30s", 90)])
def test_number_without_a_unit_uses_the_flag_default(text, seconds) -> None:
    assert seconds_type(0.1, 3600).convert(text, None, None) == seconds


@pytest.mark.parametrize("text", ["0", "2h", "3M", "inf", "nan", "1,5s", ""])
def test_invalid_or_out_of_range_duration_is_a_usage_error(text) -> None:
    with pytest.raises(click.BadParameter):
        seconds_type(0.1, 3600).convert(text, None, None)


def test_sizes_and_days_take_units() -> None:
    assert days_type(1, 3650).convert("2w", None, None) == 14
    with pytest.raises(click.BadParameter, match="whole number of days"):
        days_type(1, 3650).convert("36h", None, None)
    assert size_type(8, 1_000_000).convert("64KiB", None, None) == 65_536
