from __future__ import annotations

import asyncio
import time
from typing import Any
from urllib.parse import parse_qsl

import pytest
from aiohttp.test_utils import make_mocked_request
from hypothesis import given
from hypothesis import strategies as st
from msgspec import UNSET

from cute_logger.node.http.request import _parse_query, read_query
from cute_logger.node.requests.problems import Problem
from cute_logger.node.requests.queries import Query, ReadQuery, WriteQuery
from cute_logger.node.requests.reads.log_query import LogQuery


def parse(query: str, wanted: type[Query] = ReadQuery) -> Any:
    return asyncio.run(read_query(make_mocked_request("GET", f"/?{query}"), wanted))


def test_query_defaults_match_the_api_contract() -> None:
    query = parse("")
    assert (query.limit, query.max_bytes, query.wait_ms) == (500, 1_048_576, 0)
    assert (query.order, query.consistency) == ("asc", UNSET)
    assert query.offset is query.timestamp is query.key is query.until is query.after is UNSET
    assert parse("", WriteQuery).timeout_ms == 10_000


def test_integers_become_integers_and_text_stays_text() -> None:
    query = parse("offset=-10&key=5&limit=007")
    assert (query.offset, query.key, query.limit) == (-10, "5", 7)


def test_a_key_may_be_empty_or_any_text() -> None:
    assert parse("key=").key == ""
    assert parse("key=gr%C3%BCn%20%26").key == "grün &"


@given(st.lists(st.sampled_from([*"&=+%;a é\udcff", "%26", "%3D", "%C3", "%A9"]), max_size=50))
def test_query_string_is_split_as_by_the_standard_library(pieces: list[str]) -> None:
    raw = "".join(pieces)
    assert _parse_query(raw) == parse_qsl(raw, keep_blank_values=True, errors="surrogateescape")


def test_query_string_has_at_most_100_parameters() -> None:
    assert parse("&" * 99 + "limit=1").limit == 1
    with pytest.raises(Problem, match="expected at most 100"):
        parse("&" * 100 + "limit=1")


def test_redirect_is_known_to_every_request() -> None:
    assert parse("redirect=1", Query).redirect == 1


@pytest.mark.parametrize(
    ("query", "field", "detail"),
    [
        ("limit=0", "limit", "Expected int >= 1; got 0"),
        ("limit=x", "limit", "Expected int, got str; got 'x'"),
        ("limit=", "limit", "got ''"),
        ("limit=1_0", "limit", "got '1_0'"),
        ("limit=%D9%A1", "limit", "got"),
        ("offset=0x10", "offset", "got '0x10'"),
        ("order=up", "order", "expected one of asc, desc; got 'up'"),
        ("redirect=yes", "redirect", "got 'yes'"),
        ("limit=1&limit=1", "limit", "duplicate parameter"),
        ("reverse=true", "reverse", "'order', as in order=desc"),
        ("since=-10m", "since", "'timestamp'"),
        ("until=today", "until", "timestamp=TIME&limit=1"),
        ("offset=2026-01-31T12:00Z", "offset", "use timestamp= for a time"),
        ("Limit=1", "Limit", "'limit'"),
    ],
)
def test_error_names_the_parameter_and_the_expected_and_actual_values(query, field, detail) -> None:
    with pytest.raises(Problem) as refused:
        parse(query)
    assert refused.value.code == "invalid_request"
    assert refused.value.facts["field"] == field
    assert detail in refused.value.detail


def test_unknown_parameter_suggests_the_closest_one() -> None:
    with pytest.raises(Problem) as refused:
        parse("consistancy=local")
    assert refused.value.facts["nearest"] == "consistency"


def test_until_refuses_a_timestamp_as_an_offset() -> None:
    now = time.time_ns() // 1_000_000
    with pytest.raises(Problem) as refused:
        parse(f"timestamp=-1h&until={now}")
    assert "expected an offset, not a time" in refused.value.detail
    for no_end in (2**31, 10**12, 2**40, 2**53, 2**62):
        assert parse(f"until={no_end}").until == no_end
    assert parse(f"offset={now - 5}&until={now}").until == now


def test_a_relative_time_is_resolved_for_each_request() -> None:
    first = parse("streams=a&from_time=-10m", LogQuery).from_time
    time.sleep(0.005)
    assert parse("streams=a&from_time=-10m", LogQuery).from_time > first
