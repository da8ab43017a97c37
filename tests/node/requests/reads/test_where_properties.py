"""Filters and counts agree with a plain Python reference, for seeded records and filters."""

from __future__ import annotations

import json
from collections import Counter
from dataclasses import dataclass
from random import Random
from typing import Any
from urllib.parse import urlencode

import msgspec
import pytest

from cute_logger.client import AsyncClient, Record
from cute_logger.replication.streams.search import parts, scan, tally
from cute_logger.storage.batches.record import StoredRecord
from cute_logger.storage.indexes.members import columns, to_cell
from cute_logger.storage.indexes.values import parse_source
from support.extent import extent
from support.seeds import seeds

BASE = 1_769_000_000_000
SCALARS = [
    *("shop", "Shop", "shopping", "", " ", "a b", "a,b", 'say "hi"', "a\\b", "a/b", "or", "x=1"),
    *("Müller", "😀", "\x00\x1b\n", "1", "true", "null", "y" * 600, "y" * 601),
    *(0, 1, 1.0, -1.5, 2**53 + 1, 2**53, 10**30, True, False, None),
]
LEVELS = ["DEBUG", "info", "INFO", 30, "WARN", "Warning", "err", "ERROR", 50, "FATAL", "loud", 3]
FROM_WARNING = ["WARN", "Warning", "err", "ERROR", 50, "FATAL", 3]
MEMBERS = ["service", "a.b", "user name", 'q"x', "ü/~", "0", "n!"]
SOURCES = {
    **{name: ("value", name) for name in [*MEMBERS, "level"]},
    "/service": ("value", "service"),
    "/request/status": ("value", "request", "status"),
    "/tags/*": ("tags",),
    "header:type": ("header",),
}
INDEXES = {"service": "value:/service", "level": "value:/level", "kind": "header:type"}
NOT_DOCUMENTS = [None, b"", b"shop", b'{"service": "shop"', b'{"service": "shop"} x', b"\xff\xfe"]


@dataclass
class Line:
    record: Record
    document: dict[str, Any]
    stream: str
    offset: int


def typed(scalar: Any) -> tuple[bool, Any]:
    return isinstance(scalar, bool), scalar


def matched_by(scalars: list[Any]) -> set[tuple[bool, Any]]:
    """Return the values that a term finds: one that is not a text also finds its spelling."""
    spellings = [json.dumps(each) for each in scalars if not isinstance(each, str)]
    return {*map(typed, scalars + spellings)}


def values_in(line: Line, name: str) -> set[tuple[bool, Any]]:
    kind, *path = SOURCES.get(name, ("header",))
    if kind == "header":
        found = [*line.record.headers.values()]
    elif kind == "tags":
        found = line.document.get("tags", [])
    else:
        found = [line.document]
        for part in path:
            found = [each[part] for each in found if isinstance(each, dict) and part in each]
    return {typed(each) for each in found if not isinstance(each, dict | list)}


def some_record(random: Random) -> tuple[Record, dict[str, Any]]:
    document = {name: random.choice(SCALARS) for name in MEMBERS if random.random() < 0.6}
    extras = {
        "level": random.choice(LEVELS),
        "request": random.choice([{"status": random.choice(SCALARS)}, "shop"]),
        "tags": random.choices(SCALARS[-12:], k=random.randrange(4)),
        "inner": {"service": "shop", "level": "ERROR"},
    }
    document |= {name: each for name, each in extras.items() if random.random() < 0.7}
    if random.random() < 0.1:
        document["service"] = random.choice([["shop"], {"service": "shop"}])
    text = json.dumps(document, ensure_ascii=random.random() < 0.3)
    value = random.choice(
        [
            *[text.encode()] * 10,
            text.replace("shop", "\\u0073hop").replace('"service"', '"s\\u0065rvice"').encode(),
            text.replace("/", "\\/").encode(),
            b"\xef\xbb\xbf" + text.encode() + b"\r\n",
            b'{"odd": NaN, "bytes": "\xff"' + b", " * bool(document) + text[1:].encode(),
            b'{"level": "shadowed", ' + text[1:].encode() if "level" in document else text.encode(),
            text.encode() if str(10**30) in text else msgspec.msgpack.encode(document),
        ]
    )
    if random.random() < 0.08:
        value, document = random.choice(NOT_DOCUMENTS), {}
    headers = {"type": random.choice(["shop", "1", "a b"])} if random.random() < 0.5 else {}
    return Record(
        value, f"k{random.randrange(3)}", headers, BASE + random.randrange(5000)
    ), document


def some_filter(random: Random, names: list[str]) -> tuple[dict[str, Any], Any]:
    """Return a call's options, and the predicate that they stand for."""

    def term() -> tuple[str, bool, list[Any]]:
        name = random.choice([*names, "service", "service"])
        choices = {"level": LEVELS, "/tags/*": SCALARS[-12:]}.get(name, SCALARS)
        if name in ("header:type", "kind"):
            choices = ["shop", "1", "a b"]
        return name, random.random() < 0.35, random.sample(choices, random.choice([1, 1, 3]))

    def spelled(scalar: Any) -> str:
        is_plain = scalar in ("shop", "Müller", "or", "x=1", "a/b", "a\\b", "")
        return scalar if is_plain else json.dumps(scalar, ensure_ascii=random.random() < 0.5)

    groups = [
        [term() for _ in range(random.randint(1, 2))] for _ in range(random.choice([1, 1, 2]))
    ]
    words = [
        [
            f"{name if name.isalpha() else json.dumps(name)}{'!=' if is_not else '='}"
            + ",".join(map(spelled, values))
            for name, is_not, values in group
        ]
        for group in groups
    ]
    first = BASE + random.randrange(3000)
    options = {"where": " or ".join(map(" ".join, words))}
    optional = {
        "level": "warning",
        "contains": "inner",
        "from_time": first,
        "to_time": first + 2500,
    }
    options |= {name: each for name, each in optional.items() if random.random() < 0.25}
    if random.random() < 0.15:
        groups = [[]]
        del options["where"]

    def passes(line: Line) -> bool:
        return (
            any(
                all(bool(values_in(line, n) & matched_by(v)) != is_not for n, is_not, v in group)
                for group in groups
            )
            and ("level" not in options or line.document.get("level") in FROM_WARNING)
            and ("contains" not in options or "inner" in line.document)
            and options.get("from_time", 0) <= line.record.timestamp < options.get("to_time", 2**62)
        )

    return options, passes


def places(found: list[Any]) -> list[tuple[str, int]]:
    return [(each.stream or "logs", each.offset) for each in found]


@pytest.mark.parametrize("seed", seeds(extent(4, 40)))
async def test_filters_and_counts_agree_with_the_reference(node, monkeypatch, seed: int) -> None:
    random, is_indexed, partitions = Random(seed), seed % 2, 1 + seed // 2 % 2 * 2
    for module, name, small in (
        (parts, "_PIECE_BYTES", 8000),
        (scan, "SCAN_BYTES", 20_000),
        (scan, "PIECE_BYTES", 10_000),
        (tally, "ENTRIES_MAX", 5),
    ):
        if random.random() < 0.6:
            monkeypatch.setattr(module, name, small)
    async with AsyncClient(node.config.http_url) as log:
        await log.create_stream("logs", partitions=partitions)
        lines: list[Line] = []
        for number in range(12):
            if number == 5 and is_indexed:
                for name, on in INDEXES.items():
                    await log.create_index("logs", name, on, kind=random.choice(["btree", "bloom"]))
            stream = f"logs@{number % partitions}" if partitions > 1 else "logs"
            some = [some_record(random) for _ in range(random.choice([1, 7, 90]))]
            codec = random.choice([None, "zstd", "lz4"])
            receipt = await log.produce(stream, [each for each, _ in some], compression=codec)
            lines += [Line(*each, stream, n) for n, each in enumerate(some, receipt.first_offset)]
        names = [*SOURCES, *["kind"] * is_indexed]
        for _ in range(extent(8, 30)):
            options, passes = some_filter(random, names)
            wanted = [*filter(passes, lines)]
            await check_reads(log, random, options, wanted)
            await check_counts(node, log, random, options, wanted, random.choice([None, *names]))


async def check_reads(log: AsyncClient, random: Random, options: dict, wanted: list[Line]) -> None:
    order, step = random.choice([("asc", 1), ("desc", -1)])
    options, size = options | {"order": order}, random.choice([9, 5000])
    found = await log.read_log("log*", page_records=size, **options)
    assert places(found) == places(wanted)[::step], options
    found = (await log.query("logs", [], partition="all", **options)).records
    assert sorted(places(found)) == sorted(places(wanted)), options
    stream = random.choice(wanted).stream if wanted else "logs@0"
    own = [each for each in wanted if each.stream == stream][::step]
    pages = log.query_pages(stream, [], limit=size, **options)
    assert [r.offset async for page in pages for r in page.records] == [e.offset for e in own]
    key = random.choice([None, "k1"])
    found = log.read_iter(stream, key=key, page_records=size, page_bytes=size * 1000, **options)
    offsets = [each.offset for each in own if key in (None, each.record.key)]
    assert [each.offset async for each in found] == offsets, options


async def check_counts(
    node, log: AsyncClient, random: Random, options: dict, wanted: list[Line], by: str | None
) -> None:
    step = random.choice([None, 700, 60_000])
    expected = Counter(
        (step and line.record.timestamp // step * step, value)
        for line in wanted
        for value in (by and values_in(line, by)) or [None]
    )
    counts = await log.count(random.choice(["logs", "log*"]), step=step, by=by, **options)
    found = [((t, None if lacks or not by else typed(v)), n) for t, v, n, lacks in counts.entries]
    assert (dict(found), len(found)) == (expected, len(expected)), (options, step, by)

    query = options | {"order": "desc", "partition": "all", "step": step, "by": by}
    newest_first: Counter[Any] = Counter()
    while query.get("cursor", "") is not None:
        given = urlencode({name: each for name, each in query.items() if each is not None})
        page = await node.call("GET", f"/v1/streams/logs/counts?{given}", status=200)
        for each in page["counts"]:
            value = typed(each["value"]) if "value" in each else None
            newest_first[each.get("time"), value] += each["count"]
        query["cursor"] = page["cursor"]
    assert newest_first == expected, (options, step, by)


def test_members_decoded_together_equal_the_values_of_an_index() -> None:
    random = Random(1)
    odd = [
        *(b"1e999", b"-1e999", b"-0", b"-0.0", b"1E2", b"01", b"9" * 25, b"9" * 5000, b"NaN"),
        *(
            b'"\\ud800"',
            b'"\\ud83d\\ude00"',
            b'"\xff"',
            b'"\n"',
            b'"\\x"',
            b"[" * 5000 + b"]" * 5000,
        ),
        *(b"Infinity", b"tru", b"[1,]", b"1 2", b'1, "a": 2', b'{}, "a": true', b"0.1e-999"),
    ]
    values = [b'{"%b": %b, "0": 5}' % (name, each) for each in odd for name in (b"a", b"other")]
    values += [
        b"[7]",
        b"7",
        b"\x05",
        b"{}",
        b'{"": 1}',
        b'{"a": 1}{"a": 2}',
        b"\x81\xa1a\xc4\x01\xff",
    ]
    values += [some_record(random)[0].value for _ in range(300)]
    for _ in range(extent(2000, 100_000)):
        damaged = bytearray(random.choice(values[:350]) or b" ")[:300]
        damaged[random.randrange(len(damaged))] = random.choice(b'"\\{}[],: 0-.e\x00\xffa')
        values.append(bytes(damaged))
    sources = [parse_source(f"value:/{name}") for name in ("a", "0", "", "level", "service")]
    for source, cells in zip(sources, columns(sources, values), strict=True):
        for value, cell in zip(values, cells, strict=True):
            found = source.values(StoredRecord(0, 0, None, value, {}))
            assert [cell] == ([*map(to_cell, found)] or [msgspec.UNSET]), value
