"""`cute history copy`: each record once, through kills, races and changes of the stream."""

from __future__ import annotations

import asyncio
import errno
import itertools
import json
import shutil
import sys
from collections import Counter
from collections.abc import Awaitable, Callable
from pathlib import Path
from random import Random

import pytest
from aiokafka import AIOKafkaProducer

from cute_logger.client import AsyncClient, Record
from cute_logger.client.record import known_ms
from cute_logger.commands.backup import location
from cute_logger.commands.backup.location import Folder
from cute_logger.commands.history import copying, parquet, source
from cute_logger.commands.history.catalog import Catalog
from support.extent import beyond_sample
from support.parquet import before_step, rows_in
from support.waiting import until

from ...node.conftest import Node, leading, node_config
from .conftest import DAY_MS, OLD_MS, Site

pytestmark = pytest.mark.slow


class Killed(BaseException):
    pass


def kill() -> None:
    raise Killed


def numbered(values: object, generation: int = 1, start: int = 0) -> list[tuple[int, int, str]]:
    return [(generation, offset, str(value)) for offset, value in enumerate(values, start)]


async def copy_directly(site: Site, progress: Callable = lambda *_: None) -> copying.CopyResult:
    done = copying.CopyResult("logs")
    (found,) = await copying.prepare_sources(site.log, "logs", Folder(str(site.path)), "history")
    await copying.copy(found, done, progress)
    return done


async def test_copy_adds_only_new_records_and_moves_its_group(site: Site) -> None:
    await site.append(*"abc")
    assert (await site.copy())["records"] == 3
    await site.append("d")
    (group,) = await site.log.groups()
    assert (group.name[:8], group.streams[0].lag) == ("history-", 1)
    assert (await site.copy())["records"] == 1
    assert (await site.copy())["records"] == 0
    assert site.rows() == numbered("abcd")
    assert {path.parent.name for path in site.files()} == {"date=2023-11-14"}
    assert [r.index for r in rows_in(site.path, "logs")] == [
        record.index for record in await site.log.read_log("logs")
    ]
    assert (await site.log.groups())[0].streams[0].lag == 0


async def test_kill_at_every_step_leaves_each_record_once(site: Site) -> None:
    count = 0
    for step in itertools.count():
        await site.append(count)
        await site.append(count + 1, at=OLD_MS + DAY_MS)
        count += 2
        try:
            with before_step(step, kill):
                await copy_directly(site)
            break
        except Killed:
            assert set(Counter(site.rows()).values()) <= {1}
        if (head := Catalog(Folder(str(site.path)), "logs", 0).head()) is not None:
            await site.log.trim("logs", head.end)  # so that no record is left to compare
        await copy_directly(site)
        assert site.rows() == numbered(range(count))
        assert not Folder(str(site.path)).files("_history/staged")
    assert step > 12
    await site.cute("history", "verify", site.path)


async def test_files_of_a_killed_run_are_published_after_their_stream_is_deleted(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    await site.append("a")
    with monkeypatch.context() as patch:
        patch.setattr(Folder, "move", lambda *_: kill())
        with pytest.raises(Killed):
            await copy_directly(site)
    assert "not published yet" in (await site.cute("history", "verify", site.path, code=1)).stderr
    await site.log.delete_stream("logs")
    assert "no stream" in (await site.cute("history", "copy", "logs", site.path, code=1)).stderr
    assert site.rows() == numbered("a")


async def test_run_that_is_overtaken_at_any_step_adds_no_duplicate(site: Site) -> None:
    count, is_overtaken = 0, True

    async def overtake() -> None:
        async with AsyncClient(site.server) as log:
            other = Site(log, site.server, site.path)
            await other.append(count + 1)
            await copy_directly(other)
            await log.trim("logs", count + 2)

    def pause() -> None:
        nonlocal is_overtaken
        is_overtaken = True
        asyncio.run_coroutine_threadsafe(overtake(), loop).result(60)

    async def slow() -> copying.CopyResult:
        async with AsyncClient(site.server) as log:
            return await copy_directly(Site(log, site.server, site.path))

    loop, steps = asyncio.get_running_loop(), itertools.count()
    while is_overtaken:
        await site.append(count)
        is_overtaken = False
        with before_step(next(steps), pause):
            assert not (await asyncio.to_thread(asyncio.run, slow())).gaps
        count += 1 + is_overtaken
        assert site.rows() == numbered(range(count))
    assert count > 20
    await site.cute("history", "verify", site.path)


async def test_recreated_stream_needs_a_new_generation(site: Site) -> None:
    await site.append(*"ab")
    await site.append("z", stream="other")
    await site.copy()
    await site.log.delete_stream("logs")
    await site.append(*"xbc")
    (error,) = (await site.copy("--trim-older-than", "1s", code=1, pattern="*"))["errors"]
    assert "offset 0 differs" in error
    assert "--new-generation" in error
    assert (site.rows(), site.rows("other"), await site.start()) == (
        numbered("ab"),
        numbered("z"),
        0,
    )
    await site.copy("--new-generation")
    await site.append("d")
    await site.trim()
    assert site.rows() == numbered("ab") + numbered("xbcd", 2)
    assert await site.start() == 4


async def test_recreated_stream_is_noticed_when_no_record_is_left_to_compare(site: Site) -> None:
    await site.append(*"ab")
    await site.trim()
    await site.append("c")
    await site.trim()
    await site.log.delete_stream("logs")
    await site.append(*"vwxyz")
    await site.log.trim("logs", 3)
    await site.copy(code=1)
    assert (await site.copy("--new-generation"))["gaps"] == [[0, 3]]
    assert site.rows() == numbered("abc") + numbered("yz", 2, 3)


async def test_stream_that_is_recreated_during_a_copy_is_not_committed(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    await site.append("a")
    pages = source.Source.pages

    async def recreating(self: source.Source, after: int, start: int):
        await self.client.delete_stream("logs")
        await self.client.produce("logs", "x", create=True)
        async for page in pages(self, after, start):
            yield page

    monkeypatch.setattr(source.Source, "pages", recreating)
    assert "deleted meanwhile" in (await site.copy(code=1))["errors"][0]
    assert not site.files()


@pytest.mark.parametrize("later", ["", "x", "xyz", "xyz, trimmed"])
async def test_rolled_back_disk_is_noticed_despite_its_ids(tmp_path: Path, later: str) -> None:
    config = node_config(tmp_path)

    async def play(act: Callable[[Site], Awaitable[object]]) -> None:
        async with leading(config), AsyncClient(config.http_url) as log:
            await act(Site(log, config.http_url, tmp_path / "history"))

    async def grow(site: Site, values: str) -> None:
        await site.append(*values)
        await site.copy()

    async def diverge(site: Site) -> None:
        values, _, is_trimmed = later.partition(",")
        if values:
            await site.append(*values)
        if is_trimmed:
            await site.log.trim("logs", 4)
        await site.copy(code=1)
        await site.copy("--new-generation")
        await grow(site, "!")
        new = numbered(f"{values}!", 2, 2)
        assert site.rows() == numbered("abcd") + (new[2:] if is_trimmed else new)
        assert (await site.trim())["kept"] is None

    await play(lambda site: grow(site, "ab"))
    shutil.copytree(config.data, tmp_path / "snapshot")
    await play(lambda site: grow(site, "cd"))
    shutil.rmtree(config.data)
    shutil.move(tmp_path / "snapshot", config.data)
    await play(diverge)


@pytest.mark.parametrize("is_trimmed", [False, True])
async def test_restored_cluster_continues_the_generation(
    site: Site, tmp_path: Path, is_trimmed: bool
) -> None:
    await site.append(*"ab")
    await (site.trim() if is_trimmed else site.copy())
    await site.append("c")
    await site.cute("backup", "create", tmp_path / "backups")
    config = node_config(tmp_path / "restored")
    member = ("--id", "n1", "--cluster", f"n1=127.0.0.1:{config.raft[1]}")
    await site.cute("backup", "restore", tmp_path / "backups", "--data", config.data, *member)
    async with leading(config), AsyncClient(config.http_url) as log:
        assert (await log.stream("logs")).id != (await site.log.stream("logs")).id
        restored = Site(log, config.http_url, site.path)
        await restored.append("d")
        await restored.trim()
        assert (site.rows(), await restored.start()) == (numbered("abcd"), 4)


async def test_restored_stream_with_the_same_offsets_continues(site: Site, tmp_path: Path) -> None:
    await site.append(*"ab")
    await site.copy()
    await site.cute("backup", "create", tmp_path / "backups")
    await site.log.delete_stream("logs")
    await site.cute("backup", "restore-stream", tmp_path / "backups", "logs")
    await site.copy()
    await site.append("c")
    await site.copy()
    assert site.rows() == numbered("abc")


async def test_removed_records_are_a_gap_that_fails_one_run(site: Site) -> None:
    await site.append(*"ab")
    await site.log.trim("logs", 1)
    assert (await site.copy())["gaps"] == [[0, 1]]
    await site.append(*"cde")
    await site.log.trim("logs", 4)
    assert "offsets 2 to 3 were removed" in (await site.copy(code=1))["errors"][0]
    await site.append("f")
    await site.log.trim("logs", 6)
    assert (await site.copy(code=1))["gaps"] == [[5, 6]]
    await site.copy()
    assert site.rows() == [(1, 1, "b"), (1, 4, "e")]
    assert b"\t0-0,2-3,5-5\t" in (await site.cute("history", "verify", site.path)).stdout


async def test_compaction_is_no_gap_and_no_break(start_node: Callable, tmp_path: Path) -> None:
    node: Node = await start_node(compaction_period=50, retention_period=50)
    async with AsyncClient(node.config.http_url) as log:
        site = Site(log, node.config.http_url, tmp_path / "history")
        await log.create_stream("logs", {"cleanup.policy": "compact", "max.compaction.lag.ms": 50})
        await site.append("a")
        await site.copy()
        await site.append(*"bcd")

        async def is_compacted() -> bool:
            """The stream's start moves before the node has swapped its file, so read from 0."""
            return [each.offset async for each in log.read_iter("logs", 0)] == [3]

        await until(is_compacted)
        result = await site.trim()
        assert (result["gaps"], result["kept"]["reason"]) == ([], "the stream is compacted")
        assert site.rows() == [(1, 0, "a"), (1, 3, "d")]


async def test_only_committed_kafka_transactions_are_copied(site: Site) -> None:
    await site.log.create_stream("logs", partitions=2)
    server = site.server.removeprefix("http://")
    async with AIOKafkaProducer(bootstrap_servers=server, transactional_id="t") as producer:
        for value, end in ((b"aborted", "abort"), (b"open", "commit")):
            await producer.begin_transaction()
            for partition in (0, 1):
                await producer.send_and_wait("logs", value, partition=partition)
            await site.trim()
            assert not site.files()
            await getattr(producer, f"{end}_transaction")()
    await site.copy()
    rows = [(row.partition, row.offset, row.value) for row in rows_in(site.path, "logs")]
    assert rows == [(0, 0, b"open"), (1, 0, b"open")]


async def test_busy_stream_is_split_into_files_of_bounded_size(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(parquet, "COMMIT_BYTES", 30_000)
    monkeypatch.setattr(parquet, "BUFFER_BYTES", 5_000)
    monkeypatch.setitem(source.PAGE, "limit", 1)
    values = [Random(number).randbytes(4000).hex() for number in range(30)]
    for value in values:
        await site.append(value)
    assert 3 <= (await site.trim())["files"] <= 5
    assert max(path.stat().st_size for path in site.files()) < 50_000
    assert (site.rows(), await site.start()) == (numbered(values), 30)


@pytest.mark.parametrize(
    ("days", "most"),
    [
        (Random(0).sample(range(100_000), 3000), 30),
        beyond_sample(range(3000), 401),
        (range(19_000, 19_030), 30),
    ],
    ids=["scattered", "ascending", "backfill"],
)
async def test_odd_timestamps_cause_few_files(site: Site, days: list[int], most: int) -> None:
    records = [Record(b"x", timestamp=known_ms(day * DAY_MS + 5)) for day in days]
    await site.log.produce("logs", records, create=True)
    await site.copy()
    assert len(site.files()) <= most
    assert any("1970" in str(path.parent.name) for path in site.files()) == (len(days) > most)
    await site.log.create_stream("replay")
    await site.cute("import", "replay", site.path / "stream=logs")
    replayed = await site.log.read("replay", limit=5000)
    assert [each.timestamp for each in replayed] == [each.timestamp for each in records]


async def test_expired_files_are_not_copied_again(site: Site) -> None:
    await site.append("a")
    await site.copy()
    shutil.rmtree(site.path / "stream=logs")
    await site.append("b")
    await site.copy()
    assert site.rows() == [(1, 1, "b")]
    assert "is missing" in (await site.cute("history", "verify", site.path, code=1)).stderr
    done = await site.cute("history", "verify", site.path, "--expire-after", "365d", "--json")
    assert json.loads(done.stdout)["generations"][0]["expired"] == 1


async def test_lost_head_file_is_harmless_and_lost_commits_are_refused(site: Site) -> None:
    for value in "ab":
        await site.append(value)
        await site.copy()
        (site.path / "_history/commits/logs/0/head.json").write_text("{")
    shutil.rmtree(site.path / "_history")
    assert "not its commits" in (await site.copy(code=1))["errors"][0]
    assert site.rows() == numbered("ab")


async def test_tokens_need_only_the_streams_and_the_group(
    start_node: Callable, tmp_path: Path
) -> None:
    (root := tmp_path / "root").touch(mode=0o600)
    root.write_text("r" * 32)
    server = (await start_node(root_token_file=str(root))).config.http_url
    async with AsyncClient(server, token="r" * 32) as log:
        site = Site(log, server, tmp_path / "history", {"CUTE_TOKEN": "r" * 32})
        await site.append("a")
        await site.append("b", stream="secret")
        for _ in range(2):
            kept = (await site.copy("--trim-older-than=1ms", pattern="_audit"))["kept"]
        assert kept["reason"] == "it is a system stream"
        assert len(site.rows("_audit")) == 2
        rights = ("--role", "write", "--streams", "logs*", "--groups", "history-*")
        token = (await site.cute("token", "create", "history", *rights)).stdout
        site.variables["CUTE_TOKEN"] = token.decode().strip()
        await site.copy(pattern="*")
        assert (site.rows(), site.rows("secret")) == (numbered("a"), [])
        done = await site.cute("history", "copy", "logs", site.path, "--trim-older-than=1d", code=1)
        assert "requires the role admin" in done.stderr
        assert await site.start() == 0
        await log.trim("logs", 1)
        await site.copy()


async def test_name_that_is_too_long_for_a_folder_stops_no_other_stream(site: Site) -> None:
    for stream in ("a" * 249, "b" * 248):
        await site.append("x", stream=stream)
    assert "255 characters" in (await site.copy(code=1, pattern="*"))["errors"][0]
    assert site.rows("b" * 248) == numbered("x")


async def test_missing_extra_is_named(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "pyarrow", None)
    for words in (("history", "copy", "logs"), ("history", "ls"), ("import", "logs")):
        assert "[parquet]" in (await site.cute(*words, site.path.parent, code=1)).stderr


async def test_full_folder_trims_nothing(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    await site.append("a")
    with monkeypatch.context() as patch:
        patch.setattr(location, "inherit_owner", fail)
        done = await site.cute("history", "copy", "logs", site.path, "--trim-older-than=1d", code=1)
    assert f"{site.path}/_history: No space left on device" in done.stderr
    assert await site.start() == 0
    await site.trim()
    assert site.rows() == numbered("a")


async def test_location_that_ignores_conditional_writes_is_refused(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    await site.append("a")
    monkeypatch.setattr(Folder, "create", Folder.write)
    assert "If-None-Match" in (await site.cute("history", "copy", "*", site.path, code=1)).stderr
    assert not site.files()


@pytest.mark.parametrize("state", ["unmounted", "restored"])
async def test_location_that_lost_commits_is_refused(site: Site, state: str) -> None:
    older, whole = site.path.with_name("older"), site.path.with_name("whole")
    await site.append("a")
    await site.copy()
    shutil.copytree(site.path, older)
    await site.append("b")
    await (site.trim() if state == "unmounted" else site.copy())
    site.path.rename(whole)
    if state == "restored":
        older.rename(site.path)
    await site.append("c")
    for _ in range(2):
        assert "lacks commit 2" in (await site.trim(code=1))["errors"][0]
    shutil.rmtree(site.path)
    whole.rename(site.path)
    await site.trim()
    assert site.rows() == numbered("abc")


@pytest.mark.parametrize("group", ["history", "another"])
async def test_commits_that_are_older_than_the_files_cause_no_duplicates(
    site: Site, group: str
) -> None:
    commits, older = site.path / "_history", site.path.with_name("older")
    for value in "abc":
        await site.append(value)
        await site.copy("--group", "history")
        if value == "a":
            shutil.copytree(commits, older)
    shutil.rmtree(commits)
    older.rename(commits)
    await site.copy("--group", group, code=1)
    assert site.rows() == numbered("abc")


async def test_moved_location_continues_with_its_group(site: Site) -> None:
    await site.append("a")
    await site.trim()
    (group,) = await site.log.groups()
    site.path = site.path.rename(site.path.with_name("moved"))
    await site.append("b")
    assert (await site.trim("--group", group.name))["trimmed"] == 1
    assert site.rows() == numbered("ab")


async def test_new_partitions_of_a_recreated_stream_join_its_new_generation(site: Site) -> None:
    await site.append("a")
    await site.copy()
    await site.log.delete_stream("logs")
    await site.log.create_stream("logs", partitions=2)
    await site.append("x")
    await site.log.produce("logs@1", "y")
    await site.copy(code=1)
    assert site.rows() == numbered("a")
    await site.copy("--new-generation")
    assert site.rows() == [(1, 0, "a"), (2, 0, "x"), (2, 0, "y")]


async def test_copy_of_an_empty_stream_is_no_use_that_delays_its_deletion(site: Site) -> None:
    """Any write to a group's position restarts the time of `delete.idle.ms`."""
    await site.log.create_stream("logs", partitions=2)
    await site.append("a")
    await site.trim()
    before = (await site.log.produce("other", "x", create=True)).index
    await site.trim()
    assert (await site.log.produce("other", "x")).index == before + 1
