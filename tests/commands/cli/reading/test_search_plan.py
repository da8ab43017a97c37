"""The arguments of `cute search` are validated, and choose a kind of search, without a node."""

from __future__ import annotations

import click
import pytest

from cute_logger.commands.cli.reading.search.plan import (
    FieldQuery,
    IndexQuery,
    IndexRange,
    Plan,
    SearchOptions,
    plan_search,
)
from cute_logger.commands.reading.position import Position
from cute_logger.common.where import parse_where

NOON = Position(timestamp=1_769_860_800_000)


@pytest.mark.parametrize(
    ("options", "plan"),
    [
        (SearchOptions(("user",), eq=""), IndexRange("user")),
        (SearchOptions(("user",), ge="a", lt="b"), IndexRange("user")),
        (SearchOptions(("user",), prefix="a", filters={"level": "error"}), IndexRange("user")),
        (SearchOptions(("user",), eq="ann", after=0), IndexQuery("user", "ann")),
        (SearchOptions(("user",), eq="ann", stop=NOON), IndexQuery("user", "ann")),
        (SearchOptions(("ms>5",), start=NOON), FieldQuery(parse_where("ms>5"))),
        (SearchOptions(("a=1", "or", "b=2")), FieldQuery(parse_where("a=1 or b=2"))),
        (SearchOptions(("a=1,2",), is_text=True), FieldQuery(parse_where('a="1,2"'))),
        (SearchOptions(filters={"contains": "x"}), FieldQuery(None)),
    ],
)
def test_options_choose_the_kind_of_search(options: SearchOptions, plan: Plan) -> None:
    assert plan_search(options) == plan


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (SearchOptions(), "specify NAME=VALUE"),
        (SearchOptions(("user",)), "specify --eq"),
        (SearchOptions(("user",), start=NOON), "expected NAME=VALUE"),
        (SearchOptions(("user",), ge="a", start=NOON), "no other bound"),
        (SearchOptions(("a=1",), prefix="a"), "require one INDEX"),
        (SearchOptions(("a=1",), eq="1"), "requires a single INDEX"),
        (SearchOptions(("a=1",), start=Position(offset=5)), "--from takes a time"),
    ],
)
def test_conflicting_options_are_refused(options: SearchOptions, message: str) -> None:
    with pytest.raises(click.UsageError, match=message):
        plan_search(options)
