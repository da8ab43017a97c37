"""A filter reports the values that it misses for their type."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from contextlib import aclosing
from typing import Any

import pytest

from cute_logger.client import AsyncClient, Record
from cute_logger.common.filter_hints import filter_hints
from cute_logger.common.where import parse_where, where_text
from support.command import cute_here

LINES = [
    {"app": "web", "status": 200, "ok": True, "took": 5},
    {"app": "api", "status": "503", "ok": "false", "took": "9ms"},
    {"app": "web", "status": 503, "ok": False, "took": 9},
    {"app": "api", "status": "200"},
    {"app": "web", "status": 404, "took": None},
]
CASES = [
    ('status="503"', [1], ["status=503"]),
    ('status!="200"', [0, 1, 2, 4], ["status!=200"]),
    ('ok="false"', [1], ["ok=false"]),
    ('/in/status="503"', [1], ["/in/status=503"]),
    ('status="503" /in/app=web', [], ["status=503"]),
    ("took>6", [2], ["text and not a number"]),
    ("took~>6", [2], ["text and not a number"]),
    ("status>=500 status<600", [1, 2], []),
    ("status=503", [1, 2], []),
    ("status!=200", [1, 2, 4], []),
    ('status=503,"503"', [1, 2], []),
    # In these, the type makes no difference to the result.
    ('status="503" app=api', [1], []),
    ("took>6 /in/app=web", [2], []),
    ("took>6 or app=api", [1, 2, 3], []),
    ('status!="200" or app=web', [0, 1, 2, 4], []),
]


@pytest.fixture
async def log(node) -> AsyncIterator[AsyncClient]:
    async with AsyncClient(node.config.http_url) as client:
        await client.produce("s", [json.dumps(line | {"in": line}) for line in LINES], create=True)
        yield client


def take_notes(caplog: pytest.LogCaptureFixture) -> list[str]:
    notes = [each.getMessage() for each in caplog.records if each.name.endswith(".type_notes")]
    caplog.clear()
    return notes


@pytest.mark.parametrize("index", [None, "btree", "bloom"])
async def test_every_route_reports_the_terms_that_missed_values(node, log, index) -> None:
    if index:
        await log.create_index("s", "status", "value:/status", kind=index)
    for where, offsets, remedies in CASES:
        params = {"where": where}
        paths = ["/v1/streams/s/records", "/v1/log", "/v1/streams/s/counts"]
        pages = [await node.call("GET", path, status=200, params=params) for path in paths]
        for _ in range(2):  # the second search finds remembered matches
            pages += [await node.call("POST", "/v1/streams/s/search", status=200, json=params)]
        for page in pages:
            if "records" in page:
                assert [record["offset"] for record in page["records"]] == offsets, where
            reports = page.get("type_mismatches", [])
            assert len(reports) == len(remedies), (where, page)
            for report, remedy in zip(reports, remedies, strict=True):
                assert remedy in report["detail"]
                assert report["instead"] in (remedy, None)


async def test_every_call_warns_once_and_raises_nothing(node, log, caplog) -> None:
    async def first(records: Any) -> None:
        async with aclosing(records):
            await anext(records)

    await log.create_index("s", "status", "value:/status")
    await log.create_index("s", "app", "value:/app")
    where, untyped = 'status="503"', "status=503"
    for call, remedy in [
        (lambda client: client.read("s", where=where, order="desc"), untyped),
        (lambda client: client.read_log("s*", where=where), untyped),
        (lambda client: client.count("s", where=where), untyped),
        (lambda client: first(client.tail("s", where=where)), untyped),
        (lambda client: first(client.tail_log("s", where=where)), untyped),
        (lambda client: client.read_page("s", 2, where=where, wait_ms=50), untyped),
        (lambda client: client.read_log_page("s", where=f"{where} app=web", wait_ms=50), untyped),
        (lambda client: client.search_page("s", "app", eq="web", where=where), untyped),
        (lambda client: client.search_page("s", "status", ge="500"), "'status>=500'"),
        (lambda client: client.search_page("s", "status", eq="503"), untyped),
        (lambda client: client.query("s", {"status": "503"}), untyped),
    ]:
        async with AsyncClient(node.config.http_url, strict=True) as client:
            await call(client)
            await call(client)
        assert [remedy in note for note in take_notes(caplog)] == [True]
    await log.count("s", where=where, excludes="web")
    assert take_notes(caplog) == []


async def test_index_entries_of_another_type_do_not_hide_a_match(log, caplog) -> None:
    await log.produce("many", ['{"n": 7}'] * 2000 + ['{"n": "7"}'], create=True)
    await log.create_index("many", "n", "value:/n")
    page = await log.search_page("many", "n", eq="7", limit=1)
    assert [record.offset for record in page.records] == [2000]
    assert len(take_notes(caplog)) == 1


async def test_client_warns_once_for_a_stream_and_field(log, caplog) -> None:
    lines = [json.dumps({"id": number, "a>b": 1, "a>c": 1}) for number in range(3)]
    for stream in "one", "two":
        await log.produce(stream, lines, create=True)
        for filters in ['id="0"', 'id="1"', 'id!="2"'], ['a>b="1"', '"a>b"!="1"'], ['a>c="1"']:
            for where in filters:
                await log.read(stream, where=where)
            assert len(take_notes(caplog)) == 1, filters


async def test_comparison_of_a_header_reports_the_texts_that_it_skips(node, log) -> None:
    record = Record(b"", headers={"plain": "10", "padded": "010", "unit": "10ms"})
    await log.produce("h", [record], create=True)
    for where, count, remedies in [
        ("header:plain>3", 1, []),
        ("header:plain>3 header:plain<5", 0, []),
        ("header:padded>3", 1, []),
        ("header:padded~>3", 1, []),
        ("header:unit>3", 0, [None]),
    ]:
        page = await node.call("GET", "/v1/streams/h/records", status=200, params={"where": where})
        assert len(page["records"]) == count
        assert [report["instead"] for report in page.get("type_mismatches", [])] == remedies


async def test_only_whole_decimal_texts_are_converted(log) -> None:
    numbers = ["007", "+7", "7.", ".7e1", "7.50", str(2**53 + 1)]
    others = ["", " 7", "7\n", "7ms", "1_0", "0x10", "inf", "NaN", "1e999", "\u0667", "9" * 5000]
    await log.produce("odd", [json.dumps({"v": text}) for text in numbers + others], create=True)
    for name in ("v", "/v/*"):
        for bound, expected in ((6, numbers), (7, numbers[-2:]), (2**53, numbers[-1:])):
            found = await log.read("odd", where=f"{name}>{bound}")
            assert [record.json()["v"] for record in found] == expected


@pytest.mark.parametrize("text", ["a~>=5", '"a b"~<-1.5', '"a~">5', '"a~"~>5', "a=~>5"])
def test_term_is_written_as_it_was_parsed(text: str) -> None:
    assert where_text(parse_where(text)) == text


@pytest.mark.parametrize(
    ("where", "advice"),
    [
        ("time_ms>100", None),
        ("time_ms=100", None),
        ("Time>100", None),
        ("sizes=large", None),
        ("sizes>1", "write size>1"),
        ("statu>1", "write status>1"),
        ("statu=1", "write status=1"),
    ],
)
def test_spelling_advice_has_the_type_of_the_term(where: str, advice: str | None) -> None:
    sample = [(b'{"time": "2026-01-31T12:00:00Z", "size": 5, "status": "200"}', {})]
    hints = filter_hints(parse_where(where), sample=sample, is_shell=False)
    assert [str(advice) in hint.text for hint in hints] == ([True] if advice else [])


async def test_several_texts_are_excluded(node, log) -> None:
    await log.create_index("s", "app", "value:/app")
    options = ["--excludes", "API", "--excludes", "503", "-i", "--server", node.config.http_url]
    for words in ("read s", "read s*", "search s", "search s app --ge a"):
        done = await cute_here(*words.split(), *options)
        assert (done.code, len(done.stdout.splitlines())) == (0, 2), done.stderr
    assert (await cute_here("count", "s", *options)).stdout == b"2\n"
    assert len(await log.read("s", excludes=[])) == len(LINES)
    long_texts = [str(number).ljust(4000, "x") for number in range(31)]
    assert len(await log.read("s", excludes=[*long_texts, b"api"])) == 3
    with pytest.raises(ValueError, match="at most 32 texts"):
        await log.read("s", excludes=[*long_texts, "a", "b"])
    await node.call("GET", "/v1/streams/s/records?excludes=a&excludes=", status=400)
    await node.call("GET", "/v1/streams/s/records?contains=a&contains=b", status=400)
