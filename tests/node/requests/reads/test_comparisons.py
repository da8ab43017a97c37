"""Comparisons and `excludes`: unusual values, and seeded questions that DuckDB answers too."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from random import Random
from typing import Any

import duckdb
import msgspec
import pytest

from cute_logger.client import AsyncClient, Record
from support.extent import extent
from support.seeds import seeds

OPERATORS = ["<", "<=", ">", ">=", "="]
BIG = 2**53
NUMBERS = {
    "status": [200, 404, 499, 500, 503],
    "ms": [-1.5, -0.0, 0, 1e-7, 0.1, 1999.999, 2000, 2000.0, 2000.001, 1e20],
    "id": [-BIG - 1, -BIG, BIG - 1, BIG, BIG + 1, 2**63 - 1, 2**64 - 1],
}
NOT_NUMBERS = ["500", "slow", "", True, False, None, [500], {"ms": 500}]
MESSAGES = ["disk full", "Disk Full", "timeout", 'no "pears"', "Müller left"]


@pytest.fixture
async def log(node) -> AsyncIterator[AsyncClient]:
    async with AsyncClient(node.config.http_url) as client:
        yield client


async def offsets(log: AsyncClient, stream: str, **options: Any) -> list[int]:
    """Return the offsets that match, after checking that all kinds of scans agree."""
    found = [each.offset async for each in log.read_iter(stream, **options)]
    assert [each.offset for each in await log.read_log(stream, **options)] == found, options
    pages = log.query_pages(stream, order="desc", limit=100, **options)
    assert [each.offset async for page in pages for each in page.records] == found[::-1], options
    assert (await log.count(stream, **options)).total == len(found), options
    return found


async def test_only_numbers_and_their_texts_are_compared_and_exactly(log: AsyncClient) -> None:
    ascending = ["-Infinity", "-" + "9" * 400, "-1.5", "-0.0", "1e-7", "1", "1.5E1", f"{BIG}.0"]
    ascending += [f"{BIG + 1}", f"{2**64}", f"{2**64 + 1}", "1e300", "9" * 5000, "1e999"]
    others = ["NaN", "true", "false", "null", '"7"', '""', "[7]", '{"v": 7}']
    values = [f'{{"v": {each}}}'.encode() for each in ascending + others]
    await log.produce("odd", [*map(Record, [*values, b"{}", b"7", b'{"v": 7', None])], create=True)
    every = [*range(len(ascending))]
    for at, bound in enumerate(ascending):
        if at in (0, 12, 13):  # no filter can have these
            continue
        sides = {"<": every[:at], "<=": every[: at + 1], ">": every[at + 1 :], ">=": every[at:]}
        for operator, expected in sides.items():
            # A top-level member is tested a batch at a time, and a pointer record by record.
            for name, sevens in ("v", ['"7"']), ("/v/*", ['"7"', "[7]"]):
                more = [len(ascending) + others.index(each) for each in sevens]
                more = more if (at <= 5) == (operator[0] == ">") else []
                found = await log.read("odd", where=f"{name}{operator}{bound}")
                assert [each.offset for each in found] == expected + more, (name, operator, bound)


async def test_msgpack_values_and_arrays(log: AsyncClient) -> None:
    documents = [{"v": each} for each in (7, 7.5, 2**64 - 1, float("nan"), True, b"7", [1, 9])]
    await log.produce("packed", [*map(msgspec.msgpack.encode, documents)], create=True)
    assert await offsets(log, "packed", where="v>0") == [0, 1, 2, 5]
    assert await offsets(log, "packed", where=f"v>{2**64 - 2}") == [2]
    # Each term may be met by another element.
    assert await offsets(log, "packed", where="/v/*>8 /v/*<2") == [6]


async def test_keys_and_headers_are_compared_if_they_spell_a_number(log: AsyncClient) -> None:
    texts = ["500", "60", "5e2", "-1", "0500", " 500", "500ms", '"500"', "NaN", "[7, 700]", "ü"]
    records = [Record(b"", each, {"n": each}) for each in texts]
    await log.produce("headers", [*records, Record(b"", b"\xff")], create=True)
    await log.create_index("headers", "k", "key")
    assert await offsets(log, "headers", where="header:n=500") == [0]
    for name in ("header:n", "k"):
        assert await offsets(log, "headers", where=f"{name}>=500") == [0, 2, 4]
        assert await offsets(log, "headers", where=f"{name}<500") == [1, 3]
    assert await offsets(log, "headers", where="header:n[]>500") == [9]


async def test_excludes_selects_exactly_what_contains_leaves(log: AsyncClient) -> None:
    values = ["Müller", '{"u": "M\\u00fcller"}', "MÜLLER", "Meier", "", None, b"\xff"]
    await log.produce("names", [Record(each, "Müller") for each in values], create=True)
    assert await offsets(log, "names", excludes="Müller") == [2, 3, 4, 5, 6]
    assert await offsets(log, "names", excludes="müller", ignore_case=True) == [3, 4, 5, 6]
    assert await offsets(log, "names", excludes=b"nobody") == [*range(7)]
    assert await offsets(log, "names", contains="M", excludes="ller") == [2, 3]


def some_document(random: Random) -> dict[str, Any]:
    fields = {
        name: random.choice(numbers if random.random() < 0.8 else NOT_NUMBERS)
        for name, numbers in NUMBERS.items()
        if random.random() < 0.9
    }
    return fields | {"request": dict(fields), "message": random.choice(MESSAGES)}


def some_question(random: Random) -> tuple[dict[str, Any], str]:
    """Return a call's options, and the same condition in SQL."""

    def term() -> tuple[str, str]:
        field, operator = random.choice([*NUMBERS]), random.choice(OPERATORS)
        pointer, bound = random.choice(["/", "/request/"]) + field, random.choice(NUMBERS[field])
        kind = "HUGEINT" if field == "id" else "DOUBLE"
        number = (
            f"CASE WHEN json_type(doc, '{pointer}') IN ('BIGINT', 'UBIGINT', 'DOUBLE')"
            f" OR (doc ->> '{pointer}') = '500' THEN (doc ->> '{pointer}')::{kind} END"
        )
        name = pointer if "request" in pointer else field
        return f"{name}{operator}{bound}", f"{number} {operator} '{bound}'::{kind}"

    groups = [[term() for _ in range(random.randint(1, 2))] for _ in range(random.randint(1, 2))]
    options = {"where": " or ".join(" ".join(word for word, _ in each) for each in groups)}
    sql = " OR ".join(" AND ".join(test for _, test in each) for each in groups)
    if random.random() < 0.2:
        options, sql = {}, "true"
    if not options or random.random() < 0.4:
        text, fold = random.choice(["disk", "Full", '"pears"', "ü"]), random.choice(["", "lower"])
        options |= {"excludes": text, "ignore_case": bool(fold)}
        sql = f"({sql}) AND NOT contains({fold}(doc ->> 'message'), {fold}('{text}'))"
    return options, sql


@pytest.mark.parametrize("seed", seeds(extent(3, 60)))
async def test_answers_equal_those_of_duckdb(log: AsyncClient, tmp_path, seed: int) -> None:
    random, kind = Random(seed), [None, "btree", "bloom"][seed % 3]
    await log.create_stream("logs", {"segment.bytes": 16384})
    for name in NUMBERS if kind else ():
        await log.create_index("logs", name, f"value:/{name}", kind=kind)
    lines: list[str] = []
    for size in random.sample([1, 1, 3, 60, 60, 150], 6):
        some = [some_document(random) | {"n": len(lines) + n} for n in range(size)]
        texts = [json.dumps(each, ensure_ascii=random.random() < 0.5) for each in some]
        await log.produce("logs", texts, compression=random.choice([None, "zstd"]))
        lines += texts
    while any(each.coverage < 1 for each in await log.indexes("logs")) and kind == "btree":
        await asyncio.sleep(0.01)
    (path := tmp_path / "lines.jsonl").write_text("\n".join(lines), encoding="utf-8")
    offline = {"autoinstall_known_extensions": False, "autoload_known_extensions": False}
    with duckdb.connect(config={"threads": 1, **offline}) as database:
        database.execute(
            "CREATE TABLE t AS SELECT json AS doc FROM read_ndjson_objects(?)", [str(path)]
        )
        for _ in range(25):
            options, sql = some_question(random)
            rows = database.execute(f"SELECT (doc ->> 'n')::INT FROM t WHERE {sql} ORDER BY 1")
            assert await offsets(log, "logs", **options) == [n for (n,) in rows.fetchall()], sql
