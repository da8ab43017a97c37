"""Every consumer of the scan engine gives the plain evaluator's answer, whatever the plan."""

from __future__ import annotations

import json
from collections import Counter
from random import Random
from typing import Any

import pytest
from msgspec import UNSET

from cute_logger.client import AsyncClient, Record
from cute_logger.client.internal import partial_results
from cute_logger.common.where import field_names, source_named
from cute_logger.node.requests.queries import ReadQuery
from cute_logger.replication.streams.indexes.tree_content import TreeContent
from cute_logger.replication.streams.search import parts, scan, search, tally
from cute_logger.replication.streams.search.query import Query
from cute_logger.replication.streams.search.where import build_items
from cute_logger.storage.batches.batch import build_batch
from cute_logger.storage.batches.codec import CODEC_KAFKA, CODEC_NONE
from cute_logger.storage.batches.record import StoredRecord, encode_rows, encode_sparse_rows
from cute_logger.storage.indexes.members import to_cell
from cute_logger.storage.indexes.values import parse_source
from support.extent import extent
from support.kafka_batches import kafka_batch
from support.seeds import seeds

from .test_expanding_reads import produce
from .test_where_properties import BASE, SOURCES, some_filter, some_record

TEXTS = ["shop", "Straße", "\u212aelvin", "a/b", "a\\b", "😀", "\t", '"quoted" ' + "x" * 40, "100"]
NUMBERS = ["100", "100.0", "1e2", "1E+2", "1000e-1", "-0", "0.0", "0"]
OPERATORS = ["<", "<=", ">", ">="]
INDEXES = ["value:/service", "value:/level", "value:/tags/*", "header:type", "key"]


def spelled(random: Random, text: str) -> str:
    """Return `text` as a JSON string in one of its spellings."""
    units = text.encode("utf-16-be").hex(" ", 2).upper().split()
    plain = json.dumps(text, ensure_ascii=False)
    escaped = '"' + "".join("\\u" + each for each in units) + '"'
    return random.choice([plain, plain, plain.replace("/", "\\/"), json.dumps(text), escaped])


def some_records(random: Random) -> list[Record]:
    """Return a batch. Often most lines are dull, so that a byte search decides about the rest."""
    records, dull = [], random.choice([0, 0.7, 0.95])
    for _ in range(random.choice([1, 2, 5, 40, 80])):
        record, _ = some_record(random)
        value = record.value
        if random.random() < dull:
            value = b'{"service": "mail", "level": "INFO"}'
        elif random.random() < 0.6:
            field = random.choice(
                [*[spelled(random, random.choice(TEXTS))] * 3, random.choice(NUMBERS)]
            )
            value = f'{{"level": "ERROR", "service": {field}, "n": 1}}'.encode()
        if value and random.random() < 0.1:
            at = random.randrange(len(value))
            value = value[:at] + random.choice([b"", b"\\", b'"', b"\xff", b"\n"]) + value[at + 1 :]
        records.append(Record(value, record.key.encode(), record.headers, record.timestamp))
    return records


def some_options(random: Random) -> dict[str, Any]:
    text = random.choice(TEXTS)
    first, second = random.choices(
        [
            some_filter(random, [*SOURCES])[0],
            {"where": f"service={json.dumps(text)}"},
            {"where": f"level=ERROR /service/*={json.dumps(text)}"},
            {"where": f"service={random.choice(NUMBERS)}"},
            {"where": random.choice(["level=INFO", "level=ERROR header:type=shop"])},
            {"where": f"service{random.choice(OPERATORS)}{random.choice(NUMBERS)}"},
            {"where": f"level=ERROR /service/*{random.choice(OPERATORS)}1 or header:type>=1"},
            {"excludes": text},
            {"excludes": text.casefold().upper(), "ignore_case": True},
            {"contains": text},
            {"contains": text.casefold().upper(), "ignore_case": True},
            {"from_time": BASE + random.randrange(2500), "to_time": BASE + 4000},
        ],
        k=2,
    )
    return first | second if random.random() < 0.4 else first


def query_of(options: dict[str, Any]) -> Query:
    wanted = ReadQuery(**options).filter
    sources = {name: source_named(name, {}) for name in field_names(wanted.where or ())}
    return Query(build_items(wanted.where, sources), wanted)


def as_kafka(records: list[Record]) -> bytes:
    return kafka_batch(
        [
            (r.timestamp, r.key, r.value, [(n, v.encode()) for n, v in r.headers.items()])
            for r in records
        ]
    )


@pytest.mark.parametrize("seed", seeds(extent(1, 50)))
def test_batch_predicate_agrees_with_the_plain_evaluator(seed: int) -> None:
    random, total = Random(seed), 0
    for _ in range(100):
        records = some_records(random)
        rows, count = [(r.key, r.value, r.headers, r.timestamp) for r in records], len(records)
        codec, body, span = random.choice(
            [
                (CODEC_NONE, encode_rows(rows), count),
                (
                    CODEC_NONE,
                    encode_sparse_rows([(*r, 2 * n) for n, r in enumerate(rows)]),
                    2 * count,
                ),
                (CODEC_KAFKA, as_kafka(records), count),
            ]
        )
        times = {"timestamp": BASE, "max_timestamp": BASE + 5000}
        batch = build_batch(body, codec=codec, count=count, span=span, base_offset=3, **times)
        stored = batch.records()
        for _ in range(15):
            options = some_options(random) | random.choice([{}, {}, {"key": "k1"}])
            query, page, step = query_of(options), parts.Page(1000, 1 << 30), random.choice([1, -1])
            offsets = range(random.randrange(6), span + random.randrange(6))
            parts.matches([batch], offsets, query, page, is_down=step < 0)
            wanted = [each for each in stored if each.offset in offsets and query.accepts(each)]
            assert page.records == wanted[::step], options
            total += len(wanted)
    assert total > 1000


@pytest.mark.parametrize("coverage", [0, 0.6, 1])
@pytest.mark.parametrize("seed", seeds(extent(1, 20)))
async def test_consumers_agree_with_the_plain_evaluator(node, monkeypatch, seed, coverage) -> None:
    random = Random(f"{seed} {coverage}")
    async with AsyncClient(node.config.http_url) as log:
        await log.create_stream("s", {"segment.bytes": "64KiB"})
        for _ in range(12):
            if (codec := random.choice([None, "zstd", "lz4", "kafka"])) == "kafka":
                await produce(node, as_kafka(some_records(random)))
            else:
                await log.produce("s", some_records(random), compression=codec)
        await log.trim("s", 3)
        stored = [
            StoredRecord(r.offset, r.timestamp, r.key, r.value, r.headers)
            async for r in log.read_iter("s")
        ]
        for number, on in enumerate(INDEXES if coverage else ()):
            await log.create_index("s", f"i{number}", on)
        await node.until(lambda: not any(each.lag for each in node.replica.indexes.of_stream("s")))
        view, end = TreeContent.view, int(coverage * (stored[-1].offset + 1))
        monkeypatch.setattr(  # as while the indexes are being built
            TreeContent, "view", lambda tree: (v := view(tree)) and v._replace(end=min(v.end, end))
        )
        partial_results(log).skips_gaps = True  # the retained part of each range is compared
        for _ in range(extent(12, 40)):
            with monkeypatch.context() as patch:
                for module, name, small in (
                    (parts, "_PIECE_BYTES", 3000),
                    (scan, "SCAN_BYTES", 10_000),
                    (scan, "PIECE_BYTES", 2000),
                    (search, "PROBE_HITS", 4),
                    (search, "PROBE_SEEKS", 20),
                    (search, "_RECORD_US", 1000),  # the index always wins
                    (tally, "ENTRIES_MAX", 5),
                ):
                    if random.random() < 0.5:
                        patch.setattr(module, name, small)
                await check_consumers(node, log, random, stored)


async def check_consumers(
    node, log: AsyncClient, random: Random, stored: list[StoredRecord]
) -> None:
    options, size = some_options(random), random.choice([17, 5000])
    keyed = options | random.choice([{}, {"key": "k1"}])
    wanted = [*filter(query_of(options).accepts, stored)]
    of_key = [each.offset for each in filter(query_of(keyed).accepts, stored)]
    by = random.choice(["value:/n", "header:type"])
    cells = [next(map(to_cell, parse_source(by).values(each)), UNSET) for each in wanted]
    counts = Counter(zip([each.timestamp // 1000 * 1000 for each in wanted], cells, strict=True))
    for order, step in ("asc", 1), ("desc", -1):
        read = log.read_iter("s", order=order, page_records=size, page_bytes=size * 300, **keyed)
        assert [each.offset async for each in read] == of_key[::step], keyed
        read = await log.read_log("s*", order=order, page_records=size, on_gap="skip", **keyed)
        assert [each.offset for each in read] == of_key[::step], keyed
        pages = log.query_pages("s", [], order=order, limit=size, **options)
        found = [(r.offset, r.value, r.headers) async for page in pages for r in page.records]
        assert found == [(r.offset, r.value, r.headers) for r in wanted[::step]], options
        query = parameters(options, order=order, by=by, step=1000, cursor="", on_gap="skip")
        counted = Counter()
        while query["cursor"] is not None:
            page = await node.call("GET", "/v1/streams/s/counts", status=200, params=query)
            counted += {(e["time"], e.get("value", UNSET)): e["count"] for e in page["counts"]}
            query["cursor"] = page["cursor"]
        assert counted == counts, query
    query, accept = (
        parameters(keyed, until=stored[-1].offset + 1, on_gap="skip"),
        {"Accept": "application/x-ndjson"},
    )
    async with node.http.get(
        node.url("/v1/streams/s/records"), params=query, headers=accept
    ) as tail:
        events = map(json.loads, (await tail.read()).splitlines())
    assert [each["offset"] for each in events if each["event"] == "record"] == of_key, keyed


def parameters(options: dict[str, Any], **more: Any) -> dict[str, Any]:
    return {name: 1 if each is True else each for name, each in options.items()} | more
