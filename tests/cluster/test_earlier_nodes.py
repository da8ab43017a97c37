"""This client and `cute` work with a real node of the newest release."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from cute_logger import (
    Client,
    ConditionFailed,
    InvalidRequest,
    NoMatch,
    PartitionRequired,
    Record,
    TxAppend,
    TxCommit,
    Unchanged,
)
from cute_logger.testing.cluster import ProcessCluster, Site
from support.builds import command_of
from support.command import cute_here
from support.releases import BY_VERSION, NEWEST


@pytest.fixture
def url(tmp_path: Path) -> Iterator[str]:
    site = Site("127.0.0.1", tmp_path, command_of(BY_VERSION[NEWEST]))
    cluster = ProcessCluster(tmp_path, 1, sites={"n1": site})
    cluster.start()
    try:
        asyncio.run(cluster.leader())
        yield cluster.urls[0]
    finally:
        cluster.stop()


@pytest.fixture
def log(url: str) -> Iterator[Client]:
    with Client(url) as client:
        yield client


def test_client_uses_a_topic(url: str) -> None:
    program = Path(__file__).parents[1] / "builds" / "topics.py"
    command = [sys.executable, "-P", str(program), url]
    done = subprocess.run(command, capture_output=True, check=False)
    assert done.returncode == 0, done.stderr.decode()


def test_table_is_refused_with_the_level(log: Client) -> None:
    log.create_stream("t")
    with pytest.raises(InvalidRequest, match="feature level 11"), log.table("t"):
        pass


def test_condition_with_a_record_is_refused_with_the_level(log: Client) -> None:
    log.create_stream("t", partitions=2)
    log.create_index("t", "by-key", "key")
    log.produce("t", "v", key="k", only_if=log.query("t", {"by-key": "k"}).condition)
    unchanged = Unchanged(log.get("t", "k"))
    with pytest.raises(InvalidRequest, match="feature level 11"):
        log.produce("t", "v", key="k", only_if=unchanged)
    with pytest.raises(InvalidRequest, match="feature level 11"):
        log.transact([TxAppend("t", "v", only_if=unchanged)])
    with pytest.raises(PartitionRequired):
        log.produce("t", "v", key="k", only_if=log.query("t", {"by-key": "k"}).condition)


async def test_current_values_of_a_trimmed_topic_are_read(log: Client, url: str) -> None:
    log.create_stream("t", partitions=2)
    log.produce("t@1", "removed", key="a")
    log.produce("t@0", "kept", key="b")
    log.trim("t@1", 1)
    done = await cute_here("read", "t", "--current", CUTE_SERVER=url)
    assert (done.code, done.stdout) == (0, b"kept\n")


async def test_commands_use_and_restore_a_topic(url: str, tmp_path: Path) -> None:
    async def run(line: str) -> list[str]:
        done = await cute_here(*line.split(), CUTE_SERVER=url)
        assert done.code == 0, done.stderr
        return done.stdout.decode().splitlines()

    await run("stream create t --partitions 2")
    await run("index create t by-key key")
    await run("stream alter t --partitions 3 --yes")
    for name in "t@0", "t@2":
        await run(f"produce {name} --key k --value {name}")
    assert await run("read t") == ["t@0", "t@2"]
    assert await run("read t@0") == ["t@0"]
    assert await run("get t k") == ["t@2"]
    assert sorted(await run("search t by-key=k")) == ["t@0", "t@2"]
    await run("group commit g t earliest")
    await run(f"backup create {tmp_path / 'backups'}")
    await run(f"backup verify {tmp_path / 'backups'}")
    await run("stream rm t --yes")
    await run(f"backup restore-stream {tmp_path / 'backups'} t --as copy")
    assert await run("read copy@2") == ["t@2"]


async def test_group_continues_there_and_back(url: str, log: Client) -> None:
    """These nodes cannot remove the old position, so the command warns."""
    log.create_stream("t")
    for number, pattern in enumerate(["t", "t,u", "t"]):
        if number:
            done = await cute_here(
                *f"group commit g @{pattern} --continue".split(), CUTE_SERVER=url
            )
            assert (done.code, "too old to remove" in done.stderr) == (0, True), done.stderr
        log.produce("t", str(number))
        with log.consume_log(pattern, group="g", until_empty=True) as records:
            assert [int(record.value) for record in records] == [number]


def test_client_decodes_responses_of_a_released_node(log: Client) -> None:
    assert [node.id for node in log.cluster().nodes] == ["n1"]
    assert log.create_stream("s").name == "s"
    assert log.produce("s", b"a", key="k").first_offset == 0
    assert [record.value for record in log.read_page("s", limit=1).records] == [b"a"]
    assert "s" in [stream.name for stream in log.streams()]
    assert [stream.name for stream in log.streams("s*")] == ["s"]
    assert log.streams("other") == []

    assert log.create_index("s", "keys", "key").on == "key"
    assert [index.name for index in log.indexes("s")] == ["keys"]
    assert [record.value for record in log.search("s", "keys", eq="k")] == [b"a"]

    for call in (log.read, log.query, log.count, partial(log.search_page, index="keys", eq="k")):
        for filters in ({"where": "a=b"}, {"level": "error", "contains": "a"}):
            found = call("s", **filters)
            assert not (found.total if call == log.count else getattr(found, "records", found))

    lease = log.lease("g", "s")
    assert log.commit_offset("g", "s", 0, lease=lease).lag == 1
    done = log.transact([TxAppend("s", b"b")], [TxCommit("g", "s", 1, lease)])
    assert (done.appends[0].first_offset, done.commits[0].offset) == (1, 1)
    assert [each.offset for group in log.groups() for each in group.streams] == [1]
    assert [group.name for group in log.groups("g*")] == ["g"]
    assert log.groups("other") == []

    with log.work("s", group="w") as worker, next(worker) as job:
        assert job.record.offset in [each.offset for each in log.jobs("s", "w")]
    assert log.create_token("t", "read", bytes_per_s=1000)
    assert [(each.bytes_per_s, each.requests_per_s) for each in log.tokens()] == [(1000, None)]
    assert log.trim("s", 1) == 1

    log.create_stream("orders")
    log.create_index("orders", "id", "value:/id")
    log.produce("orders", ['{"id": "7"}', '{"id": 8}'])
    for taken in ("7", "8"):
        with pytest.raises(ConditionFailed):
            log.produce("orders", "{}", only_if=NoMatch("id", taken, -1))
    log.produce("orders", "{}", only_if=NoMatch("id", "9", -1))

    log.create_stream("timed")
    log.produce("timed", [Record(b"", b"\xff", timestamp=ms) for ms in (1, 9, 2, 5, 1, 3)])
    for order, step in (("asc", 1), ("desc", -1)):
        for key in (None, b"\xff"):
            options = {"from_time": 2, "to_time": 9, "order": order, "key": key}
            found = log.read_iter("timed", page_records=1, **options)
            assert [record.offset for record in found] == [2, 3, 5][::step]
    assert log.get("timed", b"\xff").offset == 5
    log.produce("timed", "a", idempotency_key="a/../b")
    assert log.idempotency_receipt("timed", "a/../b").first_offset == 6
