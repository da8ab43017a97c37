"""Unique names through the Python client: text with lone surrogates, and trimmed streams."""

from __future__ import annotations

import json

import pytest

from cute_logger.client import AsyncClient, ConditionFailed, NoMatch, OffsetTrimmed, Unchanged

pytestmark = pytest.mark.slow

HALF = "b\ud83d@x"


@pytest.fixture
async def log(node):
    async with AsyncClient([node.config.http_url]) as log:
        await log.create_stream("users")
        await log.create_index("users", "email", "value:/email")
        yield log


@pytest.mark.parametrize("email", [HALF, "\udc80é", "\ud83d\ude00"], ids=["high", "low", "pair"])
async def test_a_term_with_surrogates_finds_its_record(log, email: str) -> None:
    value = json.dumps({"email": email})
    await log.produce("users", json.dumps({"email": "b\ud83e@x"}))
    await log.produce("users", value, only_if=NoMatch("email", email, -1))
    for is_free in (
        NoMatch("email", email, -1),
        NoMatch("email", json.dumps(email), -1),
        NoMatch.any([("email", email)]),
        NoMatch.any([("email", ["other", email])]),
    ):
        with pytest.raises(ConditionFailed):
            await log.produce("users", value, only_if=is_free)
    assert [each.offset for each in (await log.query("users", [("email", email)])).records] == [1]
    assert [each.offset async for each in log.search("users", "email", eq=email)] == [1]


@pytest.mark.parametrize(
    ("name", "arguments"),
    [
        ("headers", {"headers": {"a": HALF}}),
        ("headers", {"headers": {HALF: "a"}}),
        ("key", {"only_if": Unchanged(HALF, -1)}),
        ("eq", {"only_if": NoMatch("email", f'"{HALF}"', -1)}),
    ],
)
async def test_an_argument_that_cannot_hold_a_surrogate_is_named(log, name, arguments) -> None:
    with pytest.raises(ValueError, match=f"^{name}: "):
        await log.produce("users", "{}", **arguments)


async def test_a_condition_on_removed_records_names_the_stream_and_the_remedy(log) -> None:
    await log.produce("users", ["{}", "{}", "{}"])
    await log.trim("users", 2)
    with pytest.raises(OffsetTrimmed, match=r"stream users .* use 1 or later"):
        await log.produce("users", "{}", only_if=Unchanged("k", -1))
    await log.produce("users", "{}", only_if=Unchanged("k", 1))


@pytest.mark.parametrize(
    "name",
    ["[" * 3_000 + "]" * 3_000, "9" * 400, "-" + "9" * 5_000, "1e999", " -1.5E+3\n", "null", "01"],
    ids=lambda name: name[:6],
)
async def test_a_str_that_looks_like_json_is_matched_as_text(log, name: str) -> None:
    value = json.dumps({"email": name})
    await log.produce("users", value, only_if=NoMatch("email", name, -1))
    with pytest.raises(ConditionFailed):
        await log.produce("users", value, only_if=NoMatch("email", name, -1))
    assert [each.offset async for each in log.search("users", "email", eq=name)] == [0]
