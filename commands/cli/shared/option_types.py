"""Parsers for option values: an offset or time, a duration, a size."""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import click

from cute_logger.node.setting_values import parse_path

from ....common.moments import LocalTimeMode, looks_like_seconds, moment_text, parse_position
from ....common.units import (
    DURATIONS,
    check_not_months,
    parse_period_ms,
    parse_size,
    parse_span_ms,
)
from ...reading.position import Position

if TYPE_CHECKING:
    from click import ParamType as ParamType
else:

    class ParamType(click.ParamType):
        """A subscriptable `click.ParamType`; click's own class is generic only since 8.4."""

        def __class_getitem__(cls, _):
            return cls


_OFFSET = re.compile("-?[0-9]{1,12}", re.ASCII)


class PositionType(ParamType[Position]):
    """An offset (an integer of up to 12 digits; negative counts from the end), or else a time.

    Timestamps in ms have more digits from the year 2001 on.
    """

    name = "OFFSET|TIME"

    def convert(
        self, value: str | Position, param: click.Parameter | None, ctx: click.Context | None
    ) -> Position:
        if isinstance(value, Position):
            return value
        if _OFFSET.fullmatch(value):
            if looks_like_seconds(int(value)):
                click.echo(f"{value} is read as an offset; for a time, use @{value}", err=True)
            return Position(offset=int(value))
        try:
            timestamp = parse_position(value, LocalTimeMode.ALL)
        except ValueError as error:
            self.fail(f"{error}; not an offset either", param, ctx)
        if not has_zone(value):
            click.echo(f"{value} is read as {moment_text(timestamp)}", err=True)
        return Position(timestamp=timestamp)


def has_zone(text: str) -> bool:
    """Return whether `text` is a non-numeric time that does not depend on the local time zone."""
    try:
        return not text.isdigit() and parse_position(text) >= 0
    except ValueError:
        return False


class LocalPath(click.Path):
    """A local path. `~` is expanded, since shells leave it alone in `--data=~/cute`."""

    def convert(
        self,
        value: str | os.PathLike[str],
        param: click.Parameter | None,
        ctx: click.Context | None,
    ) -> Any:
        try:
            path = parse_path(os.fspath(value))
        except ValueError as error:
            self.fail(str(error), param, ctx)
        return super().convert(path, param, ctx)


class Amount(ParamType[Any]):
    """A number in the option's default unit, or with a unit: `--seconds 90`, `--seconds 1m30s`."""

    def __init__(
        self, bounds: click.IntRange | click.FloatRange, parse: Callable[[str], float]
    ) -> None:
        self.name = bounds.name
        self._bounds = bounds
        self._parse = parse

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> object:
        if isinstance(value, str) and value[-1:].isalpha():
            try:
                value = self._parse(value)
            except ValueError as error:
                self.fail(str(error), param, ctx)
        return self._bounds.convert(value, param, ctx)


def span_ms(_: click.Context, __: click.Parameter, value: str | None) -> int | None:
    """Parse a duration option to ms (a click callback). A duration below one minute requires a
    unit.
    """
    try:
        return None if value is None else parse_period_ms(value)
    except ValueError as error:
        raise click.BadParameter(str(error)) from error


def removal_age_ms(_: click.Context, __: click.Parameter, value: str | None) -> int | None:
    """Parse the age at which something is removed, in ms (a click callback).

    A bare number and `12m` are refused, because each may be far shorter than its writer means.
    """
    if value is None:
        return None
    try:
        check_not_months(value)
        return parse_span_ms(value)
    except ValueError as error:
        raise click.BadParameter(str(error)) from error


def seconds_type(low: float, high: float | None = None) -> Amount:
    return Amount(click.FloatRange(low, high), lambda text: parse_span_ms(text) / 1000)


def size_type(low: int, high: int | None = None) -> Amount:
    return Amount(click.IntRange(low, high), parse_size)


def days_type(low: int, high: int) -> Amount:
    return Amount(click.IntRange(low, high), _whole_days)


def _whole_days(text: str) -> int:
    days, rest_ms = divmod(parse_span_ms(text), DURATIONS["d"])
    if rest_ms:
        raise ValueError(f"{text!r} is not a whole number of days")
    return days
