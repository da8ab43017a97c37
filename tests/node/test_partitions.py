"""A stream with several partitions, as Kafka tools create it, accessed by its plain name."""

from __future__ import annotations

import asyncio
import io
import json
import logging

import pytest
from kafka.partitioner.default import murmur2

from cute_logger.client import AsyncClient, UnknownKey
from cute_logger.client.partitions import _silenced_streams, partition_of
from cute_logger.node.stream_settings import complete_stream_config
from cute_logger.replication.levels import NEWEST_LEVEL
from support.command import cute, cute_here, start_cute
from support.processes import http

pytestmark = pytest.mark.slow

NAMES = ["clicks", "clicks@1", "clicks@2"]


@pytest.fixture
async def clicks(node):
    _silenced_streams.clear()
    await node.until(lambda: node.replica.status.cluster().feature_level == NEWEST_LEVEL)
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


async def test_caller_that_chooses_partitions_by_key_is_not_warned(clicks, caplog) -> None:
    async with AsyncClient(clicks.config.http_url) as log:
        for key in "abcdef":
            await log.produce(await log.partition("clicks", key), "x", key=key)
        assert len(await log.read("clicks")) > 2
    assert "uses only the first" not in caplog.text
    assert not _silenced_streams
    async with AsyncClient(clicks.config.http_url) as other:
        await other.read("clicks")
    assert "clicks has 3 partitions, but this call uses only the first" in caplog.text


async def test_commands_with_a_pattern_do_not_warn_of_partitions(clicks, tmp_path) -> None:
    server = ["--server", clicks.config.http_url]
    for pattern, count in (("cl*", b"6\n"), ("cl*@0", b"2\n")):
        done = await cute("count", pattern, *server)
        assert (done.stdout, bool(done.stderr)) == (count, False)
    done = await cute("history", "copy", "clicks", str(tmp_path / "history"), *server)
    assert (done.stdout.count(b"copied 2 records"), bool(done.stderr)) == (3, False)


async def test_commands_read_all_partitions(clicks) -> None:
    server = ["--server", clicks.config.http_url]
    read = await cute("read", "clicks", *server)
    expected = [f"{name} {letter}" for name in NAMES for letter in "ab"]
    by_time = sorted(expected, key=lambda value: value[-1])
    assert read.stdout.decode().splitlines() == by_time
    assert read.stderr == ""
    some = await cute("read", "clicks", "--max", "3", "--reverse", "--json", *server)
    records = [json.loads(line) for line in some.stdout.splitlines()]
    assert [f"{each['stream']} b" for each in records] == by_time[:2:-1]
    exported = (await cute("export", "clicks", *server)).stdout
    assert [json.loads(line)["value"] for line in exported.splitlines()] == expected
    await clicks.create("copy")
    await cute("import", "copy", *server, stdin=exported)
    assert (await clicks.read("copy"))["high_watermark"] == 6
    tail = await start_cute("tail", "clicks", *server)
    assert tail.stdout is not None
    async with asyncio.timeout(60):
        assert sorted([(await tail.stdout.readline()).decode()[:-1] for _ in expected]) == expected
    tail.kill()
    await tail.communicate()


async def test_deletion_prompt_covers_all_partitions(
    clicks, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sys.stdin", io.StringIO("n\n"))
    monkeypatch.setattr("cute_logger.commands.cli.streams_command.can_prompt", lambda: True)
    asked = await cute_here("stream", "rm", "clicks", "--server", clicks.config.http_url)
    assert "Permanently delete clicks with 3 partitions and 6 records?" in asked.stderr
    assert (await clicks.read("clicks"))["high_watermark"] == 2


async def test_key_is_found_in_every_partition(clicks) -> None:
    server = ["--server", clicks.config.http_url]

    async def append(stream: str, value: str | None, timestamp: int) -> None:
        record = {"value": value, "key": "c7", "timestamp": timestamp}
        path = f"/v1/streams/{stream}/records"
        await clicks.call("POST", path, status=200, json={"records": [record]})

    assert "no record has this key" in (await cute("get", "clicks", "c7", *server)).stderr
    await append("clicks@1", "newest", 9_000)
    await append("clicks@2", "older", 8_000)
    got = await cute("get", "clicks", "c7", "--json", *server)
    assert (json.loads(got.stdout)["stream"], got.stderr) == ("clicks@1", "")
    assert (await cute("get", "clicks@2", "c7", *server)).stdout == b"older\n"
    await append("clicks", None, 10_000)
    await append("clicks@2", None, 8_500)
    got = await cute("get", "clicks", "c7", *server)
    assert (got.code, got.stdout, "the key was deleted" in got.stderr) == (1, b"", True)
    assert "still has an older value in clicks@1;" in got.stderr
    await append("clicks@1", None, 11_000)
    assert "older value" not in (await cute("get", "clicks", "c7", *server)).stderr


async def test_offset_is_read_from_the_partitions_that_have_it(clicks) -> None:
    server = ["--server", clicks.config.http_url]
    for value in "cd":
        await clicks.append("clicks@1", value)
    for options in ([], ["--reverse"], ["--last", "9"]):
        read = await cute("read", "clicks", "--from", "3", *options, *server)
        assert (read.code, read.stdout) == (0, b"d\n")
        assert options or "skipping clicks@2: offset 3 does not exist yet" in read.stderr
    refused = await cute("read", "clicks", "--from", "9", *server)
    assert (refused.code, "offset 9 does not exist yet" in refused.stderr) == (1, True)
    refused = await cute("tail", "clicks", "--from", "3", *server)
    assert refused.code == 1
    assert "an offset belongs to one partition: cute tail clicks@1 --from 3" in refused.stderr


async def test_http_responses_list_the_other_partitions(clicks) -> None:
    path = "/v1/streams/clicks"
    assert (await clicks.call("GET", path, status=200))["partitions"] == NAMES
    assert (await clicks.read("clicks"))["partitions"] == NAMES
    trimmed = await clicks.call("POST", f"{path}/trim", status=200, json={"before": 1})
    assert trimmed == {"log_start_offset": 1, "partitions": NAMES}
    assert "partitions" not in await clicks.read("clicks@1")
    async with clicks.http.get(clicks.url(f"{path}/records?offset=99")) as answer:
        assert answer.headers["Cute-Partitions"] == "3"


async def test_token_learns_only_the_partitions_of_its_own_streams(start_node, tmp_path) -> None:
    root = tmp_path / "root"
    root.touch(mode=0o600)
    root.write_text("r" * 40)
    node = await start_node(root_token_file=str(root))
    await node.until(lambda: node.replica.status.cluster().feature_level == NEWEST_LEVEL)
    async with AsyncClient(node.config.http_url, token=root.read_text()) as log:
        token = await log.create_token("t", "read", streams=["own"])
    headers = {"Authorization": f"Bearer {token}"}
    for stream, expected in ("own", "3"), ("other", None):
        await node.replica.writes.create_stream(stream, {}, partitions=3, timeout_s=60)
        url = node.url(f"/v1/streams/{stream}/records")
        for method in "GET", "POST", "PATCH":
            async with node.http.request(method, url, headers=headers) as response:
                assert response.headers.get("Cute-Partitions") == expected, method


@pytest.mark.parametrize("way", ["read", "tail", "consume", "produce"])
async def test_python_client_warns_once_about_other_partitions(
    clicks, way: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.WARNING)
    async with AsyncClient([clicks.config.http_url]) as log:
        for _ in range(2):
            if way == "read":
                await log.read("clicks")
            elif way == "tail":
                await anext(log.tail("clicks"))
            elif way == "produce":
                await log.produce("clicks", "c", key="c7")
            else:
                async with log.consume("clicks", group="g") as records:
                    await anext(aiter(records))
        (line,) = [each.getMessage() for each in caplog.records]
        assert line.startswith("clicks has 3 partitions")
        assert line.endswith("clicks@1 to clicks@2")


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
            assert done.stdout.decode() == f"{end} records, {repeated} of them were in already\n"
        assert note in done.stderr
        assert done.stderr.count("\n") == bool(note)
        for name, numbers in zip(names, sources, strict=True):
            expected = [
                f"{NAMES[number]} {letter}".encode() for number in numbers for letter in "ab"
            ]
            assert [record.value for record in await log.read(name)] == expected


async def test_negative_offset_is_reported_as_per_partition(clicks) -> None:
    server = ["--server", clicks.config.http_url]
    read = await cute_here("read", "clicks", "--from", "-1", *server)
    assert len(read.stdout.splitlines()) == 3
    assert "-1 counts from the end of each of 3 partitions; -n 1" in read.stderr
    assert (await cute_here("read", "clicks@1", "--from", "-1", *server)).stderr == ""
    before = await cute_here("read", "clicks", "--until", "1", *server)
    assert before.stdout.decode().splitlines() == [f"{name} a" for name in NAMES]


@pytest.mark.parametrize("key", ["c7", "c" * 20_000], ids=["short", "long"])
async def test_get_names_the_partitions_that_it_did_not_search(clicks, key: str) -> None:
    async with AsyncClient(clicks.config.http_url) as log:
        await log.produce("clicks@2", "here", key=key)
        with pytest.raises(UnknownKey, match="not searched: clicks@1 to clicks@2") as raised:
            await log.get("clicks", key)
        assert raised.value.facts["partitions"] == list(NAMES)
        with pytest.raises(UnknownKey, match=r"no record has this key$"):
            await log.get("clicks@1", key)


async def test_partition_refuses_a_key_with_a_lone_surrogate(clicks) -> None:
    async with AsyncClient(clicks.config.http_url) as log:
        with pytest.raises(ValueError, match=r"key: .* cannot be encoded as UTF-8"):
            await log.partition("clicks", "\udcff")


async def test_gap_that_ends_a_tail_names_its_partition(clicks) -> None:
    url = clicks.config.http_url
    async with AsyncClient(url) as log:
        await log.trim("clicks@2", 1)
    done = await cute("tail", "clicks", "--from", "0", "--server", url)
    assert done.code == 1
    assert "partition clicks@2: " in done.stderr
    assert "--skip-gaps" in done.stderr


async def test_refusal_of_partition_zero_gives_the_right_name(clicks) -> None:
    url, advice = clicks.config.http_url, "the first partition is named 'clicks'"
    async with AsyncClient(url) as log:
        with pytest.raises(ValueError, match=advice):
            await log.read("clicks@0")
        with pytest.raises(ValueError, match="letters, digits"):
            await log.read("clicks@1@0")
        with pytest.raises(ValueError, match="letters, digits"):
            await log.group("clicks@0")
    for path, is_advised in (
        ("streams/clicks@0/records", True),
        ("streams/clicks@1@0/records", False),
        ("groups/clicks@0", False),
    ):
        status, problem, _ = await http("GET", f"{url}/v1/{path}")
        assert (status, advice in problem["detail"]) == (400, is_advised), path
    done = await cute_here("read", "clicks@0", "--server", url)
    assert (done.code, advice in done.stderr) == (2, True)


async def test_read_with_a_partition_names_the_call_for_all(clicks) -> None:
    async with AsyncClient(clicks.config.http_url) as log:
        with pytest.raises(TypeError, match="read_log"):
            await log.read("clicks", partition="all")
