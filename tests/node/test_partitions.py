"""A stream with several partitions, as Kafka tools create it, accessed by its plain name."""

from __future__ import annotations

import asyncio
import io
import json

import pytest
from kafka.partitioner.default import murmur2

from cute_logger.client import AsyncClient, UnknownKey
from cute_logger.common.partitioners import partition_of
from cute_logger.node.stream_settings import complete_stream_config
from support.command import cute, cute_here, start_cute
from support.processes import http

pytestmark = pytest.mark.slow

NAMES = ["clicks@0", "clicks@1", "clicks@2"]


@pytest.fixture
async def clicks(node):
    config = complete_stream_config({})
    await node.replica.writes.create_stream("clicks", config, partitions=3, timeout_s=60)
    for number, name in enumerate(NAMES):
        records = [
            {"value": f"{name} {letter}", "timestamp": second * 1000 + number}
            for second, letter in enumerate("ab")
        ]
        path = f"/v1/streams/{name}/records"
        await node.call("POST", path, status=200, json={"records": records})
    return node


@pytest.mark.real
async def test_commands_with_a_pattern_do_not_warn_of_partitions(clicks, tmp_path) -> None:
    server = ["--server", clicks.config.http_url]
    for pattern, count in (("cl*", b"6\n"), ("cl*@0", b"2\n")):
        done = await cute("count", pattern, *server)
        assert (done.stdout, bool(done.stderr)) == (count, False)
    done = await cute("history", "copy", "clicks", str(tmp_path / "history"), *server)
    assert (done.stdout.count(b"copied 2 records"), bool(done.stderr)) == (3, False)


@pytest.mark.real
async def test_commands_read_all_partitions(clicks) -> None:
    server = ["--server", clicks.config.http_url]
    read = await cute("read", "clicks", *server)
    expected = [f"{name} {letter}" for name in NAMES for letter in "ab"]
    assert read.stdout.decode().splitlines() == expected
    assert read.stderr == ""
    some = await cute("read", "clicks", "--max", "3", "--reverse", "--json", *server)
    records = [json.loads(line) for line in some.stdout.splitlines()]
    assert [each["value"] for each in records] == expected[:2:-1]
    assert [each["stream"] for each in records] == ["clicks@2", "clicks@2", "clicks@1"]
    exported = (await cute("export", "clicks", *server)).stdout
    assert [json.loads(line)["value"] for line in exported.splitlines()] == expected
    await clicks.create("copy")
    await cute("import", "copy", *server, stdin=exported)
    assert (await clicks.read("copy"))["high_watermark"] == 6
    tail = await start_cute("tail", "clicks", *server)
    assert tail.stdout is not None
    async with asyncio.timeout(60):
        assert [(await tail.stdout.readline()).decode()[:-1] for _ in expected] == expected
    tail.kill()
    await tail.communicate()


async def test_deletion_prompt_covers_all_partitions(
    clicks, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sys.stdin", io.StringIO("n\n"))
    monkeypatch.setattr("cute_logger.commands.cli.stream.command.can_prompt", lambda: True)
    asked = await cute_here("stream", "rm", "clicks", "--server", clicks.config.http_url)
    assert "Permanently delete clicks with 3 partitions and 6 records?" in asked.stderr
    assert (await clicks.read("clicks@0"))["high_watermark"] == 2


@pytest.mark.real
async def test_key_is_found_in_every_partition(clicks) -> None:
    server = ["--server", clicks.config.http_url]

    async def append(stream: str, value: str | None, timestamp: int) -> None:
        record = {"value": value, "key": "c7", "timestamp": timestamp}
        path = f"/v1/streams/{stream}/records"
        await clicks.call("POST", path, status=200, json={"records": [record]})

    assert "no record has this key" in (await cute("get", "clicks", "c7", *server)).stderr
    await append("clicks@2", "older", 9_000)
    await append("clicks@1", "newest", 8_000)
    got = await cute("get", "clicks", "c7", "--json", *server)
    assert (json.loads(got.stdout)["stream"], got.stderr) == ("clicks@1", "")
    assert (await cute("get", "clicks@2", "c7", *server)).stdout == b"older\n"
    await append("clicks@0", None, 7_000)
    await append("clicks@2", None, 8_500)
    got = await cute("get", "clicks", "c7", *server)
    assert (got.code, got.stdout, "the key was deleted" in got.stderr) == (1, b"", True)
    await append("clicks@1", "again", 1_000)
    assert (await cute("get", "clicks", "c7", *server)).stdout == b"again\n"


async def test_key_partitioning_matches_kafka_clients(clicks) -> None:
    keys = [b"", *(f"key-{number}"[: number % 9].encode() for number in range(200))]
    for key in keys:
        assert partition_of(key, 3) == (murmur2(key) & 0x7FFFFFFF) % 3
    async with AsyncClient([clicks.config.http_url]) as log:
        assert await log.partition("clicks", "c7") == NAMES[partition_of(b"c7", 3)]
        await log.create_stream("orders")
        assert await log.partition("orders", "c7") == "orders"


@pytest.mark.parametrize(
    ("count", "sources", "note"),
    [
        (3, [[0], [1], [2]], ""),
        (1, [[0, 1, 2]], "has one partition, and the input has more: its partition 1 goes to copy"),
        (2, [[0, 2], [1]], "its partition 2 goes to copy, and likewise partition N to N modulo 2"),
        (4, [[0], [1], [2], []], "has 4 partitions, and the input has records for the first 3"),
    ],
)
async def test_import_keeps_partitions_or_warns(
    clicks, count: int, sources: list[list[int]], note: str
) -> None:
    server = ["--server", clicks.config.http_url]
    exported = (await cute_here("export", "clicks", *server)).stdout.splitlines(keepends=True)
    async with AsyncClient([clicks.config.http_url]) as log:
        names = (await log.create_stream("copy", partitions=count)).partitions or ["copy"]
        for end, repeated in (3, 0), (6, 3), (6, 6):
            done = await cute_here("import", "copy", *server, stdin=b"".join(exported[:end]))
            skipped = f", and skipped {repeated} that an earlier import had appended"
            totals = f"imported {end - repeated} records{skipped if repeated else ''}\n"
            assert done.stdout.decode() == totals
        assert note in done.stderr
        assert done.stderr.count("\n") == bool(note)
        for name, numbers in zip(names, sources, strict=True):
            expected = [
                f"{NAMES[number]} {letter}".encode() for number in numbers for letter in "ab"
            ]
            assert [record.value for record in await log.read(name)] == expected


@pytest.mark.parametrize("key", ["c7", "c" * 20_000], ids=["short", "long"])
async def test_get_finds_a_key_in_a_later_partition(clicks, key: str) -> None:
    async with AsyncClient(clicks.config.http_url) as log:
        await log.produce("clicks@2", "here", key=key)
        assert (await log.get("clicks", key)).stream == "clicks@2"
        with pytest.raises(UnknownKey, match=r"no record has this key$"):
            await log.get("clicks@1", key)


async def test_partition_refuses_a_key_with_a_lone_surrogate(clicks) -> None:
    async with AsyncClient(clicks.config.http_url) as log:
        with pytest.raises(ValueError, match=r"key: .* cannot be encoded as UTF-8"):
            await log.partition("clicks", "\udcff")


@pytest.mark.real
async def test_gap_that_ends_a_tail_names_its_partition(clicks) -> None:
    url = clicks.config.http_url
    async with AsyncClient(url) as log:
        await log.trim("clicks@2", 1)
    done = await cute("tail", "clicks", "--from", "0", "--server", url)
    assert done.code == 1
    assert "stream clicks@2 was trimmed" in done.stderr
    assert "--skip-gaps" in done.stderr


async def test_only_streams_have_a_partition_zero(clicks) -> None:
    url = clicks.config.http_url
    async with AsyncClient(url) as log:
        assert len(await log.read("clicks@0")) == 2
        for name in "clicks@1@0", "clicks@00":
            with pytest.raises(ValueError, match="letters, digits"):
                await log.read(name)
        with pytest.raises(ValueError, match="letters, digits"):
            await log.group("clicks@0")
    for path, expected in (
        ("streams/clicks@0/records", 200),
        ("streams/clicks@1@0/records", 400),
        ("groups/clicks@0", 400),
    ):
        assert (await http("GET", f"{url}/v1/{path}"))[0] == expected, path
    done = await cute_here("read", "clicks@0", "--server", url)
    assert done.stdout == b"clicks@0 a\nclicks@0 b\n"


async def test_read_with_a_partition_names_the_call_for_all(clicks) -> None:
    async with AsyncClient(clicks.config.http_url) as log:
        with pytest.raises(TypeError, match="a topic's name reads all"):
            await log.read("clicks", partition="all")
