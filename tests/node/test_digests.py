"""Digests of streams: what a check notices and tolerates, and the specification of their bytes."""

from __future__ import annotations

import asyncio
import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import msgpack
import pytest

from cute_logger.client import AsyncClient, Record
from cute_logger.client.digests import (
    RANGES_MAX,
    check_digest,
    create_digest,
    encode_records,
    failure_of,
    split_offsets,
)
from cute_logger.testing.cluster import ProcessCluster
from support.command import cute_here

from .kafka.test_appends_as_records import NONSENSE, append
from .test_header_list import FROM_KAFKA, PAIRS

pytestmark = pytest.mark.slow

PAGE = (Path(__file__).parents[2] / "docs/reference/digests.md").read_text()
NOW = 1_767_225_600_000
RECORDS = [Record(b"v%d" % n, b"k", {"a": "1", "b": "2"}, NOW - 5) for n in range(1000)]


@pytest.fixture
async def log(node):
    await node.create("audit")
    async with AsyncClient(node.config.http_url) as log:
        yield log


@pytest.fixture
def digest(node) -> Callable:
    """A function that runs `cute stream digest`."""
    return lambda *words: cute_here(
        "stream", "digest", *map(str, words), "--server", node.config.http_url
    )


def brief(findings) -> list[tuple[int, int, str]]:
    return [(each.start, each.end, each.state) for each in findings]


async def verify(url: str, path: Path, **variables: str) -> subprocess.CompletedProcess[str]:
    """Run the manual's verifier."""
    (program,) = re.findall(r"^```python\n(.*?)^```$", PAGE, re.M | re.S)
    assert "cute_logger" not in program
    command, env = [sys.executable, "-P", "-c", program, url, path], os.environ | variables
    return await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, env=env)


def test_bytes_are_those_of_the_specification() -> None:
    (example,) = re.findall(r"^    (96 07 .*)$", PAGE, re.M)
    record = Record(b"hi", None, {"a": "b"}, 1000, 7, append_time=NOW)
    for count in 1, 15, 16, 2**16 - 1, 2**16:
        assert bytes(encode_records([record] * count)) == bytes.fromhex(example) * count
    for number in (sign * 2**bits + d for bits in range(63) for d in (-1, 0) for sign in (1, -1)):
        text = "x" * min(number, 2**16)
        record = Record(text.encode(), b"", {text: text}, number, number, append_time=number)
        expected = msgpack.packb([number, number, number, b"", text.encode(), [[text, text]]])
        assert bytes(encode_records([record])) == expected


@pytest.mark.parametrize(("start", "end"), [(0, 1), (0, 256), (0, 257), (1, 513), (77, 10**15)])
def test_ranges_are_few_and_cover_all_offsets(start: int, end: int) -> None:
    ranges = split_offsets(start, end)
    assert min(end - start, RANGES_MAX // 2) <= len(ranges) <= RANGES_MAX
    assert [start, *(each.stop for each in ranges)] == [*(each.start for each in ranges), end]


async def test_check_names_the_first_range_of_every_forgery(node, log, monkeypatch) -> None:
    async def rewrite(middle: list[Record], appended_at: int = NOW) -> None:
        """Recreate the stream, with `middle` in place of the offsets 501 and 502."""
        await log.delete_stream("audit")
        await log.create_stream("audit")
        for records, at in (
            (RECORDS[:501], NOW),
            (middle, appended_at),
            ([*RECORDS[503:], "x"], NOW),
        ):
            monkeypatch.setattr(node.replica.writes, "wall_ms", lambda at=at: at)
            await log.produce("audit", records, compression="zstd")

    monkeypatch.setattr(node.replica.writes, "wall_ms", lambda: NOW)
    await log.produce("audit", RECORDS)
    kept = await create_digest(log, "audit")
    one, two = RECORDS[501:503]
    await rewrite([one, two])  # other ids, Raft indexes, batches and compression
    assert brief(await check_digest(log, kept)) == [(0, 1000, "unchanged")]
    changed = [
        Record(b"v500", b"k", one.headers, one.timestamp),
        Record(b"501", b"kv", one.headers, one.timestamp),
        Record(one.value, None, one.headers, one.timestamp),
        Record(one.value, b"k", {"b": "2", "a": "1"}, one.timestamp),
        Record(one.value, b"k", one.headers, NOW),
    ]
    forgeries = [([each, two], NOW, 504) for each in changed]
    forgeries += [([one, two], NOW + 1, 1000), ([two, one], NOW, 504)]
    forgeries += [([two], NOW, 1000), ([one, one, two], NOW, 1000)]
    for middle, appended_at, end in forgeries:
        await rewrite(middle, appended_at)
        findings = await check_digest(log, kept)
        assert brief(findings)[:2] == [(0, 500, "unchanged"), (500, end, "changed")]
        assert failure_of(kept, findings, is_strict=False).startswith("offsets 500 to")


@pytest.mark.real
async def test_rollback_of_the_data_folder_is_noticed(node, log, digest, tmp_path) -> None:
    await log.produce("audit", "first")
    await append(node, FROM_KAFKA, stream="audit")
    await node.replica.stop()
    shutil.copytree(node.config.data, tmp_path / "old", ignore=shutil.ignore_patterns("ballast"))
    await node.recover()
    await node.lead()
    await node.append("audit", "lost")
    (file := tmp_path / "digest").write_bytes((await digest("audit")).stdout)
    assert (await verify(node.config.http_url, file)).stdout == "unchanged\n"
    await node.replica.stop()
    shutil.rmtree(node.config.data)
    shutil.move(tmp_path / "old", node.config.data)
    await node.recover()
    await node.lead()
    for state in b"missing", b"changed":
        done = await digest("audit", "--check", file)
        assert (done.code, done.stdout.splitlines()[1]) == (1, b"audit: offsets 2 to 2: " + state)
        assert "offset 2" in (await verify(node.config.http_url, file)).stderr
        await node.append("audit", "lost")


async def test_removed_ranges_are_reported_and_the_rest_is_checked(log, digest, tmp_path) -> None:
    await log.produce("audit", RECORDS)
    text = (await digest("audit")).stdout.decode()
    (file := tmp_path / "digest").write_text(text, "utf-16")  # as PowerShell redirects
    await log.trim("audit", 101)
    done = await digest("audit", "--check", file, "--json")
    found = [(f["start"], f["end"], f["state"]) for f in json.loads(done.stdout)["findings"]]
    assert found == [(0, 101, "removed"), (101, 104, "unchecked"), (104, 1000, "unchanged")]
    assert done.code == 0
    assert (await digest("audit", "--check", file, "--strict")).code == 1
    (other := tmp_path / "other").write_text(json.dumps(json.loads(text) | {"immutable": True}))
    assert "although the stream was immutable" in (await digest("audit", "--check", other)).stderr
    await log.trim("audit", 999)
    assert "nothing could be checked" in (await digest("audit", "--check", file)).stderr
    await log.delete_stream("audit")
    assert "0 to 999 of audit are missing" in (await digest("audit", "--check", file)).stderr


@pytest.fixture
def warnings(digest, tmp_path) -> Callable:
    """A function that checks a digest, as text and as JSON; returns exit code and warnings."""

    async def check(kept: dict) -> tuple[int, str]:
        (file := tmp_path / "checked").write_text(json.dumps(kept))
        text, as_json = [
            await digest(kept["stream"], "--check", file, *o) for o in ([], ["--json"])
        ]
        assert (text.code, text.stderr) == (as_json.code, as_json.stderr)
        assert bool(json.loads(as_json.stdout)["failure"]) == bool(text.code)
        return text.code, "\n".join(re.findall(r"^cute: warning: (.*)", text.stderr, re.M))

    return check


async def test_check_warns_if_it_compared_nothing_or_a_part(log, digest, warnings) -> None:
    empty = json.loads((await digest("audit")).stdout)
    await log.produce("audit", RECORDS)
    kept = json.loads((await digest("audit")).stdout)
    await log.produce("audit", "newer")
    assert await warnings(kept) == (0, "")
    assert await warnings(empty) == (0, "nothing was compared: the digest covers no records")
    assert await warnings(kept | {"partitions": {"audit": kept["partitions"]["audit"][2:]}}) == (
        0,
        "offsets 0 to 7 of audit were not compared: the digest begins after them",
    )
    await log.trim("audit", 101)
    assert await warnings(kept) == (
        0,
        "only 896 of the digest's 1,000 offsets were compared: 101 removed, 3 unchecked",
    )
    await log.trim("audit", 999)
    assert await warnings(kept) == (1, "nothing was compared: 999 removed, 1 unchecked")
    await log.delete_stream("audit")
    assert await warnings(kept) == (1, "nothing was compared: 1,000 missing")
    assert await warnings(empty) == (1, "nothing was compared: the digest covers no records")


async def test_check_warns_of_placeholders_and_other_partitions(
    node, log, digest, warnings
) -> None:
    await log.create_stream("topic", partitions=2)
    await log.produce("topic", "one")
    count = (await append(node, NONSENSE, stream="topic@1")).count
    kept = json.loads((await digest("topic")).stdout)
    code, text = await warnings(kept)
    assert (code, text.startswith("unreadable Kafka records"), f": {count} " in text) == (0, 1, 1)
    del kept["partitions"]["topic@1"]
    assert await warnings(kept) == (
        0,
        "partitions that the digest lacks were not compared: topic@1",
    )


async def test_missing_empty_partition_keeps_the_other_findings(node, log, monkeypatch) -> None:
    monkeypatch.setattr(node.replica.writes, "wall_ms", lambda: NOW)
    await log.create_stream("topic", partitions=2)
    await log.produce("topic", RECORDS[:2])
    kept = await create_digest(log, "topic")
    await log.delete_stream("topic")
    assert brief(await check_digest(log, kept)) == [(0, 2, "missing"), (0, 0, "missing")]
    await log.produce("topic", RECORDS[:2], create=True)
    findings = await check_digest(log, kept)
    assert brief(findings) == [(0, 2, "unchanged"), (0, 0, "missing")]
    assert failure_of(kept, findings, is_strict=False) == "topic@1 does not exist"


async def test_trim_that_overtakes_the_reader_is_no_difference(log, monkeypatch) -> None:
    for _ in range(16):
        await log.produce("audit", RECORDS)
    read_page, trims = log._page, [15_040, 7_001]

    async def trim_before_second_page(stream, options, *args, **more):
        if options.offset and options.stream_id and len(trims) > limit:
            await log.trim("audit", trims.pop())
        return await read_page(stream, options, *args, **more)

    monkeypatch.setattr(log, "_page", trim_before_second_page)
    limit = 1
    kept = await create_digest(log, "audit")
    limit = 0
    first, removed, last = brief(await check_digest(log, kept))
    assert (first[::2], removed[2]) == ((7_001, "unchanged"), "removed")
    assert last == (15_040, 16_000, "unchanged")


async def test_invalid_files_and_compacted_streams_are_refused(log, digest, tmp_path) -> None:
    file = tmp_path / "digest"
    file.write_bytes((await digest("audit")).stdout)
    assert b"covers no records" in (await digest("audit", "--check", file)).stdout
    await log.produce("audit", RECORDS[:3])
    text = (await digest("audit")).stdout.decode()
    kept = json.loads(text)
    changes = [
        {"format": 2},
        {"partitions": {}},
        {"partitions": {"other": []}},
        {"partitions": {"audit": kept["partitions"]["audit"][::2]}},
    ]
    for invalid in "", text[:-20], *(json.dumps(kept | each) for each in changes):
        file.write_text(invalid)
        done = await digest("audit", "--check", file)
        assert (done.code, "is not a digest" in done.stderr) == (2, True)
    file.write_text(text)
    assert "a digest of 'audit'" in (await digest("other", "--check", file)).stderr
    await log.alter_stream("audit", {"cleanup.policy": "compact"})
    for options in (), ("--check", file):
        done = await digest("audit", *options)
        assert (done.code, done.stdout, "is compacted" in done.stderr) == (1, b"", True)


@pytest.mark.real
async def test_auditor_checks_every_node_with_tls_and_a_read_token(tmp_path) -> None:
    odd = [Record(None, b""), Record(b"", None, {"é": ""}), Record(b"\xff", header_list=PAIRS)]
    async with ProcessCluster.running(tmp_path, tls=True, root_token="the-root-token") as cluster:
        ca, file = cluster.variables["CUTE_CA"], tmp_path / "digest"
        async with AsyncClient(cluster.urls, ca=ca, token="the-root-token") as log:
            await log.create_stream("audit", {"immutable": True}, partitions=3)
            await log.produce("audit@2", odd)
            token = await log.create_token(
                "auditor", "read", streams=["audit", "_audit"], groups=["*"]
            )
            await log.produce("audit", "one")
            variables = {"CUTE_CA": ca, "CUTE_TOKEN": token}
            for name in "_audit", "audit":
                command = "stream", "digest", name, "--server"
                done = await cute_here(*command, cluster.urls[0], **variables)
                assert (done.code, done.stderr) == (0, "")
            file.write_bytes(done.stdout)
            await log.produce("audit", "two")
        for url in cluster.urls:
            done = await cute_here(*command, url, "--check", str(file), **variables)
            assert (done.code, done.stdout.decode().splitlines()) == (
                0,
                ["audit: offsets 0 to 0: unchanged", "audit@2: offsets 0 to 2: unchanged"],
            )
            assert (await verify(url, file, SSL_CERT_FILE=ca, **variables)).stdout == "unchanged\n"
