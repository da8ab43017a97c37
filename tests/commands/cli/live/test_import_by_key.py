"""`cute import --by-key`, for lines that do not name the right partitions."""

from __future__ import annotations

import json
from collections.abc import AsyncGenerator
from itertools import count
from operator import itemgetter
from typing import Any

import pytest
import xxhash

from cute_logger.client import AsyncClient, Record
from cute_logger.client.transport.links.http import HttpPool, NoResponse
from cute_logger.commands.cli.transfer import import_
from cute_logger.commands.cli.transfer.targets import BATCH_RECORDS
from cute_logger.common.partitioners import HASHES
from cute_logger.common.partitions import public_name
from support.command import cute_here

KEYS = [f"k{number}" for number in range(12)]
NOON = 1_769_860_800_000
NEWLINE = b"\n"


def lines(**fields: str) -> bytes:
    records = [{"key": key, "value": value, **fields} for value in "ab" for key in [*KEYS, None]]
    return "\n".join(map(json.dumps, records)).encode()


@pytest.mark.parametrize("partitioner", ["murmur2", "crc32"])
@pytest.mark.parametrize(
    ("fields", "keyless"),
    [({}, "topic@0"), ({"stream": "old@4"}, "topic@1")],
    ids=["plain", "of another topic"],
)
async def test_each_key_goes_to_its_partition_once(node: Any, partitioner, fields, keyless) -> None:
    url = node.config.http_url
    option = [] if partitioner == "murmur2" else ["--partitioner", partitioner]
    words = "import", "topic", "--by-key", *option, "--server", url
    async with AsyncClient(url) as log:
        await log.create_stream("topic", partitions=3)
        done = await cute_here(*words, stdin=lines(**fields))
        assert (done.stdout, done.stderr) == (b"imported 26 records\n", "")
        records = await log.read_log("topic", consistency="linearizable")
        for key in KEYS:
            expected = await log.partition("topic", key, partitioner=partitioner)
            found = [(each.stream, each.value) for each in records if each.key == key.encode()]
            assert found == [(expected, b"a"), (expected, b"b")]
    assert [each.stream for each in records if each.key is None] == [keyless] * 2
    assert len({each.stream for each in records}) == 3


async def test_partitioner_needs_by_key(node: Any) -> None:
    words = "import", "topic", "--partitioner", "crc32", "--server", node.config.http_url
    done = await cute_here(*words, stdin=lines())
    assert (done.code, "--partitioner needs --by-key" in done.stderr) == (2, True)


def jsonl(*records: dict[str, object]) -> bytes:
    return "\n".join(map(json.dumps, records)).encode()


async def test_by_key_cannot_be_used_with_again(node: Any) -> None:
    words = "import", "topic", "--by-key", "--again", "--server", node.config.http_url
    done = await cute_here(*words, stdin=lines())
    assert (done.code, "--again cannot be used with --by-key" in done.stderr) == (2, True)


@pytest.mark.parametrize("partition", ["topic", "topic@2"])
async def test_target_with_a_record_is_refused(node: Any, partition: str) -> None:
    url = node.config.http_url
    async with AsyncClient(url) as log:
        await log.create_stream("topic", partitions=3)
        await log.produce(public_name(partition), b"there")
        done = await cute_here("import", "topic", "--by-key", "--server", url, stdin=lines())
        records = await log.read_log("topic", consistency="linearizable")
    assert (done.code, done.stdout, len(records)) == (1, b"", 1)
    for words in f"records in {partition}.", "`cute produce`", "recreate":
        assert words in done.stderr


@pytest.mark.parametrize("batches_before", [0, 1])
@pytest.mark.parametrize("partition", ["topic", "topic@1"])
async def test_import_stops_at_another_writers_record(
    node: Any, monkeypatch: pytest.MonkeyPatch, partition: str, batches_before: int
) -> None:
    """The other writer may be a second import, which has found the topic empty too."""
    url = node.config.http_url
    produce, batches = AsyncClient.produce, count()

    async def produce_after_another(log, stream, *arguments, **options):
        if next(batches) == batches_before:
            await produce(log, stream, b"newer")
        return await produce(log, stream, *arguments, **options)

    async with AsyncClient(url) as log:
        await log.create_stream("topic", partitions=2)
        text = jsonl(*[{"stream": partition, "value": "v"}] * 2500)
        monkeypatch.setattr(AsyncClient, "produce", produce_after_another)
        done = await cute_here("import", "topic", "--by-key", "--server", url, stdin=text)
        records = await log.read_log("topic", consistency="linearizable")
    assert (done.code, done.stdout) == (1, b"")
    assert f"another writer has changed {partition} " in done.stderr
    assert [each.value for each in records] == [b"v"] * BATCH_RECORDS * batches_before + [b"newer"]


async def test_emptied_target_gets_all_records_again(node: Any) -> None:
    url = node.config.http_url
    async with AsyncClient(url) as log:
        await log.create_stream("topic")
        for end in 26, 52:
            done = await cute_here("import", "topic", "--by-key", "--server", url, stdin=lines())
            assert (done.stdout, done.stderr) == (b"imported 26 records\n", "")
            assert (await log.stream("topic")).high_watermark == end
            await log.trim("topic", end)


async def test_retry_after_a_lost_response_adds_no_duplicates(
    node: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    request, losses = HttpPool.request, [NoResponse("the connection was closed")]

    async def lose_response(pool, method, address, target, **options):
        response = await request(pool, method, address, target, **options)
        if method == "POST" and "/records" in target and losses:
            raise losses.pop()
        return response

    monkeypatch.setattr(HttpPool, "request", lose_response)
    url = node.config.http_url
    done = await cute_here("import", "t", "--create", "--by-key", "--server", url, stdin=lines())
    assert (done.code, done.stdout, losses) == (0, b"imported 26 records\n", [])
    async with AsyncClient(url) as log:
        assert (await log.stream("t")).high_watermark == 26


async def test_interrupted_import_is_not_told_to_resume(node: Any) -> None:
    url = node.config.http_url
    text = jsonl(*[{"key": "a", "value": "v"}] * BATCH_RECORDS, {"unknown": 1})
    words = "import", "topic", "--create", "--by-key", "--server", url
    done = await cute_here(*words, stdin=text)
    assert (done.code, f"at least {BATCH_RECORDS} records" in done.stderr) == (1, True)
    assert ("recreate" in done.stderr, "to resume" in done.stderr) == (True, False)


async def test_without_by_key_each_partition_digests_only_its_lines(node: Any) -> None:
    """An import that an earlier release began is resumed under the same idempotency keys."""
    url = node.config.http_url
    records = [{"stream": name, "value": "v"} for name in ("topic", "topic@1")]
    async with AsyncClient(url) as log:
        await log.create_stream("topic", partitions=2)
        await cute_here("import", "topic", "--server", url, stdin=jsonl(*records))
        for record in records:
            key = f"import-{xxhash.xxh3_128_hexdigest(jsonl(record) + NEWLINE)}"
            assert (await log.idempotency_receipt(public_name(record["stream"]), key)).count == 1


async def test_export_that_would_bring_back_an_old_value_is_refused(node: Any) -> None:
    url = node.config.http_url
    async with AsyncClient(url) as log:
        await log.create_stream("old", partitions=2)
        await log.create_stream("new")
        await log.produce("old@1", b"on", key="a", timestamp=NOON)
        await log.produce("old@0", Record(None, b"a", timestamp=NOON + 1))
        export = await cute_here("export", "old", "--server", url)
        by_partition = NEWLINE.join(export.stdout.splitlines()[::-1])
        done = await cute_here("import", "new", "--by-key", "--server", url, stdin=by_partition)
        assert b"on" not in [each.value for each in await log.read("new")]
    assert (done.code, done.stdout) == (1, b"")
    assert "docs/reference/topics.md#copying-to-another-number-of-partitions" in done.stderr
    assert "to resume" not in done.stderr


@pytest.mark.parametrize("source", ["old@1", "old@5"])
async def test_another_number_of_partitions_names_by_key(node: Any, source: str) -> None:
    url = node.config.http_url
    async with AsyncClient(url) as log:
        await log.create_stream("topic", partitions=3)
    done = await cute_here("import", "topic", "--server", url, stdin=lines(stream=source))
    assert (done.code, done.stdout) == (0, b"imported 26 records\n")
    for words in "--by-key", "empty stream", "stay where they are", "docs/reference/topics.md":
        assert words in done.stderr


def exported_lines(partitioner: str, keys: list[str]) -> list[bytes]:
    """Return the export of a topic with four partitions, one partition after another."""
    shapes = (
        {"stream": f"old@{HASHES[partitioner](key.encode()) % 4}", "key": key, "value": str(number)}
        for number, key in enumerate(keys)
    )
    return [jsonl(each) for each in sorted(shapes, key=itemgetter("stream"))]


@pytest.mark.parametrize("partitioner", ["murmur2", "crc32"])
@pytest.mark.parametrize("cause", ["pause", "full batch"])
async def test_nothing_is_sent_before_the_inputs_hash_is_known(
    node: Any, monkeypatch: pytest.MonkeyPatch, partitioner: str, cause: str
) -> None:
    keys = KEYS[:6] * (1 if cause == "pause" else BATCH_RECORDS)
    text = exported_lines(partitioner, keys)

    async def read_lines(*_: Any, **__: Any) -> AsyncGenerator[list[bytes]]:
        yield text
        if cause == "pause":
            yield []

    monkeypatch.setattr(import_, "read_lines", read_lines)
    url = node.config.http_url
    async with AsyncClient(url) as log:
        await log.create_stream("topic", partitions=2)
        done = await cute_here("import", "topic", "--by-key", "--server", url, stdin=b"")
        if partitioner == "crc32":
            assert (done.code, "partitioner=crc32" in done.stderr) == (1, True)
            assert await log.read_log("topic", consistency="linearizable") == []
            assert "partitioner" not in (await log.stream("topic")).config
            await log.alter_stream("topic", {"partitioner": "crc32"})
            done = await cute_here("import", "topic", "--by-key", "--server", url, stdin=b"")
        assert done.code == 0, done.stderr
        stored = await log.read_log("topic", consistency="linearizable")
    found = sorted(stored, key=lambda each: each.key)
    expected = sorted((key, number) for number, key in enumerate(keys))
    assert expected == [(r.key.decode(), int(r.value)) for r in found]


async def test_records_that_wait_for_the_hash_keep_their_content(node: Any) -> None:
    pairs = [["kind", "a"], ["kind", None]]
    fields = {"offset": 7, "timestamp": 5, "key": "k", "value": None, "header_list": pairs}
    text = jsonl({"stream": "old@0", **fields}, {"value_b64": "/w==", "headers": {"a": "b"}})
    url = node.config.http_url
    async with AsyncClient(url) as log:
        await log.create_stream("topic", partitions=2)
        done = await cute_here("import", "topic", "--by-key", "--server", url, stdin=text)
        assert done.code == 0, done.stderr
        stored = {r.key: r for r in await log.read_log("topic", consistency="linearizable")}
    assert (stored[b"k"].value, stored[b"k"].timestamp) == (None, 5)
    assert [*stored[b"k"].header_list] == [("kind", "a"), ("kind", None)]
    assert (stored[None].value, stored[None].headers) == (b"\xff", {"a": "b"})
