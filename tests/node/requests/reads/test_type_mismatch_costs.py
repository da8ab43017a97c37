"""A report of a type mismatch changes neither the pages of a query nor their charge."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from typing import Any
from unittest.mock import Mock
from urllib.parse import quote

import pytest

from cute_logger.client import AsyncClient, Record
from cute_logger.node.requests.reads.scan_budget import ScanBudget
from cute_logger.replication.streams.search import searches
from cute_logger.replication.streams.search.query import Query

STREAM = "/v1/streams/s"
MISTYPED = [{"n": 7, "user": 1, "app": "web", "text": "x" * 100}] * 600
MATCHING = [{"n": n, "user": 1, "app": "api"} for n in "778"]


@pytest.fixture(params=["leader", "follower"])
async def log(node, request, monkeypatch) -> AsyncIterator[AsyncClient]:
    """A client of a node that reads its indexes as a leader or as a follower does."""
    is_leader = request.param == "leader"
    monkeypatch.setattr(node.replica.reads.searches, "_is_leader", lambda: is_leader)
    await node.replica.writes.create_stream("s", {"segment.bytes": 16_000}, timeout_s=60)
    async with AsyncClient(node.config.http_url) as client:
        yield client


async def fill(node, log: AsyncClient, lines: list[Any], kind: str | None = "btree") -> None:
    """Append the lines, with their offsets as seconds, and index `n` and `user`."""
    records = [Record(json.dumps(line), timestamp=1000 * at) for at, line in enumerate(lines)]
    for first in range(0, len(records), 200):
        await log.produce("s", records[first : first + 200])
    await log.create_index("s", "user", "value:/user")
    if kind is not None:
        await log.create_index("s", "n", "value:/n", kind=kind)

    def is_built(index: Any) -> bool:
        has_filters = index.kind != "bloom" or index.records >= len(MISTYPED)
        return index.state == "ready" and not index.lag and has_filters

    await node.until(lambda: all(map(is_built, node.replica.indexes.of_stream("s"))))


async def reported_terms(node, **body: Any) -> list[str]:
    page = await node.call("POST", f"{STREAM}/search", status=200, json=body)
    return [report["term"] for report in page.get("type_mismatches", [])]


@pytest.mark.parametrize("kind", [None, "btree", "bloom"])
async def test_pages_and_charges_are_the_same_without_reports(node, log, monkeypatch, kind) -> None:
    await fill(node, log, MISTYPED + MATCHING, kind)
    requests = [("GET", "search?index=user&eq=1&where=n=%227%22", None)]
    for where in (
        'n="7"',
        'user=1 n="7"',
        'n="7" or app=db',
        'user=1 n!="7"',
        "app>6",
        "/user/*=1 app>6",
    ):
        requests += [
            ("GET", f"records?where={quote(where)}", None),
            ("GET", f"counts?where={quote(where)}", None),
            ("POST", "search", {"where": where}),
            ("POST", "search", {"where": where, "order": "desc"}),
        ]
    if kind is not None:
        requests.append(("GET", "search?index=n&eq=7&type=text", None))
    if kind == "btree":
        requests.append(("GET", "search?index=n&type=text&ge=7", None))
        requests.append(("GET", "search?index=n&type=text&ge=7&where=app=api", None))
    charges: list[int] = []
    monkeypatch.setattr(ScanBudget, "charge", lambda _, cost: charges.append(cost))
    monkeypatch.setattr(ScanBudget, "step_cost", 1 << 20)
    monkeypatch.setattr(searches.Search, "_is_late", lambda _: False)

    async def outcomes(*, has_reports: bool) -> list[Any]:
        node.replica.reads.searches._context().known.__init__()
        results = []
        for method, path, body in requests * 2:  # the second round finds remembered matches
            charges.clear()
            page = await node.call(method, f"{STREAM}/{path}", status=200, json=body)
            assert ("type_mismatches" in page) == has_reports, (path, body)
            extent = len(page.get("records", ())), page.get("next_offset"), not page.get("cursor")
            results.append((path, body, extent, sum(charges)))
        return results

    with_reports = await outcomes(has_reports=True)
    monkeypatch.setattr(Query, "report_mismatches", lambda *_: None)
    monkeypatch.setattr(searches, "range_check", lambda *_: None)
    assert with_reports == await outcomes(has_reports=False)


async def test_repeated_exclusion_parses_no_match_again(node, log, monkeypatch) -> None:
    await fill(node, log, MATCHING)
    assert not await reported_terms(node, where="user=1 n!=9")
    monkeypatch.setattr(Query, "accepts", accepts := Mock())
    assert not await reported_terms(node, where="user=1 n!=9")
    accepts.assert_not_called()


async def test_remembered_matches_are_reported_until_the_last_is_trimmed(node, log) -> None:
    await fill(node, log, MISTYPED[:2] + MATCHING)
    for before in 1, 2:
        assert await reported_terms(node, where='user=1 n!="7"') == ['n!="7"']
        await log.trim("s", before=before)
    assert not await reported_terms(node, where='user=1 n!="7"')


async def test_sample_of_an_index_covers_each_term_within_the_page(node, log) -> None:
    rare = [{"n": 7, "app": "mail"}, {"user": 2}]
    await fill(node, log, MATCHING + MISTYPED + rare + MATCHING)
    assert await reported_terms(node, where='n="7" app=mail') == ['n="7"']
    assert await reported_terms(node, where='n="7" or user="2"') == ['n="7"', 'user="2"']
    assert not await reported_terms(node, where='n="7" user=3')
    assert not await reported_terms(node, where='n="7"', limit=1)
    assert not await reported_terms(node, where='n="7"', limit=1, order="desc")
    assert not await reported_terms(node, where='n="7"', to_time="1970-01-01T00:00:02Z")
    assert not await reported_terms(node, where='n="7"', from_time="1970-01-01T00:10:04Z")
