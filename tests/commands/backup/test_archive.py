"""The archive of one real node: the archiver, point-in-time restores, `verify`, `ls` and expiry."""

from __future__ import annotations

import asyncio
import errno
import json
import os
import shutil
import sys
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import pytest
from data_folders import archives as kept_archives
from data_folders import busy, level_6
from data_folders.backups import facts

from cute_logger.client import AsyncClient, Record
from cute_logger.client.api.backups import BackupCalls
from cute_logger.commands.backup import archiver, catalog, stream_planning
from cute_logger.commands.backup.archive import Archive, write_piece
from cute_logger.commands.backup.archiver import Archiver, Diverged
from cute_logger.commands.backup.location import Folder, UnreachableLocation
from cute_logger.commands.backup.progress import NO_PROGRESS
from cute_logger.commands.health.diagnosis import diagnose
from cute_logger.commands.health.survey import Survey
from cute_logger.common.partitions import stored_name
from cute_logger.replication.levels import NEWEST_LEVEL
from cute_logger.replication.model.raft_entries import RaftEntries
from cute_logger.replication.raft.upstream import COMMAND
from cute_logger.replication.state.commands import RaiseLevel, Tick, TrimStream, encode_commands
from cute_logger.replication.streams.compaction.merging import Outcome, RunWork
from cute_logger.storage.batches import codec
from support.archives import pieces_in, until_archived
from support.command import cute_here
from support.data_folders import copied, facts_of, flip
from support.extent import sampled
from support.kafka import kafka
from support.releases import NEWEST
from support.waiting import until

from ...node.conftest import Node, leading, node_config

pytestmark = pytest.mark.slow

SHORT_LOG = {"wal_retain_bytes": 0, "wal_segment_bytes": 1 << 20, "checkpoint_bytes": 1 << 20}


class Site:
    """A node, its client, and the location of its archive."""

    def __init__(self, node: Node, client: AsyncClient, folder: Path) -> None:
        self.node, self.client, self.folder = node, client, folder
        self.path = folder / "backups"
        self.location = Folder(str(self.path))
        self._restores = 0

    @asynccontextmanager
    async def following(self, keep_s: float = 1e6) -> AsyncIterator[asyncio.Task[None]]:
        """Archive during the block, and until everything acknowledged is archived."""
        url = self.node.config.http_url
        async with AsyncClient(url) as reads, AsyncClient(url) as reports:
            calls = BackupCalls(reads), BackupCalls(reports)
            say = partial(print, file=sys.stderr)
            running = Archiver(*calls, self.location, every_s=0.01, keep_s=keep_s, say=say)
            task = asyncio.create_task(running.run())
            try:
                await until(lambda: task.done() or running._report_at > 0)
                yield task
                if not task.done():
                    await self.archived()
            finally:
                task.cancel()
                with suppress(asyncio.CancelledError):
                    await task

    async def archived(self) -> int:
        return await until_archived(self.path, self.client)

    async def produce(self, *values: str) -> Any:
        """Append each value to `orders`, in a piece of its own; return the last receipt."""
        for value in values:
            receipt = await self.client.produce("orders", value, create=True)
            await self.archived()
        return receipt

    async def drop_log(self) -> None:
        """Make the node drop the entries that the archiver needs next."""
        wal = self.node.replica.backups._engine.recovered.wal
        needed = wal.last_index + 1
        async with asyncio.timeout(60):
            while wal.first_index <= needed + 1:
                await self.client.produce("filler", bytes(400_000), create=True)
                await asyncio.sleep(0.02)

    def archive(self) -> Archive:
        return Archive(self.location, self.node.replica.status.cluster_id or "")

    async def cute(self, command: str, *words: str, code: int = 0) -> Any:
        server = self.node.config.http_url
        done = await cute_here("backup", command, str(self.path), *words, CUTE_SERVER=server)
        assert done.code == code, done.stderr + done.stdout.decode()
        return json.loads(done.stdout) if "--json" in words else done.stdout.decode() + done.stderr

    def _target(self) -> tuple[Any, tuple[str, ...]]:
        self._restores += 1
        config = node_config(self.folder / f"restored-{self._restores}")
        return config, (
            "--data",
            config.data,
            "--id=n1",
            f"--cluster=n1=127.0.0.1:{config.raft[1]}",
        )

    async def restore(self, *options: str, code: int = 0) -> Any:
        return await self.cute("restore", *self._target()[1], *options, code=code)

    async def count(self, *options: str) -> int:
        """Restore, and return the number of restored orders."""
        done = await self.restore("--json", *options)
        return done["streams"]["orders"]["records"]

    @asynccontextmanager
    async def restored(self, *options: str) -> AsyncIterator[Site]:
        config, words = self._target()
        await self.cute("restore", *words, *options)
        async with leading(config) as node, AsyncClient(config.http_url) as client:
            site = Site(node, client, self.folder)
            site._restores = 100 * self._restores
            yield site


@pytest.fixture
async def open_site(start_node: Any, tmp_path: Path, monkeypatch) -> AsyncIterator[Callable]:
    monkeypatch.setattr(archiver, "POLL_S", 0.01)
    monkeypatch.setattr(archiver, "RETRY_S", 0.01)
    clients = []

    async def start(**changes: Any) -> Site:
        node = await start_node(**changes)
        clients.append(AsyncClient(node.config.http_url))
        return Site(node, clients[-1], tmp_path)

    yield start
    for client in clients:
        await client.close()


@pytest.fixture
async def site(open_site: Callable) -> Site:
    return await open_site()


async def moment() -> str:
    """Return a time after all earlier events, and before all later ones."""
    await asyncio.sleep(0.003)
    now = time.time_ns() // 1_000_000
    await asyncio.sleep(0.003)
    return str(now)


async def test_restore_has_the_exact_state_at_a_time_an_index_an_offset_and_the_end(
    site: Site,
) -> None:
    client = site.client
    async with site.following():
        for name in ("orders", "invoices", "empty"):
            await client.create_stream(name)
        await client.create_index("orders", "by-user", "header:user")
        await busy.write(client, 0)
        for name in ("till", "scale"):
            await client.create_token(name, "write")
        expected, time_ms, index = await facts(client), await moment(), await site.archived()
        await client.produce("orders", "mistake")
        await client.alter_stream("orders", {"retention.ms": 10**9})
        await client.revoke_token("scale")
        await client.create_token("later", "write")
        await client.delete_stream("invoices")
        await site.cute("create")
        await client.produce("orders", "last")
        at_end = await facts(client)
    for point in (f"--until={time_ms}", f"--until-index={index}", "--until=orders:11"):
        async with site.restored(point) as new:
            assert await facts(new.client) == expected
            assert [each.name for each in await new.client.tokens()] == ["till"]
    async with site.restored() as new:
        assert await facts(new.client) == at_end
    assert await site.count("--no-archive") == 12
    assert await site.count("--until=orders:12") == 12
    assert "has the record orders:13" in await site.restore("--until=orders:13", code=1)
    assert "is not archived" in await site.restore("--until-index=999999", code=1)
    assert "may be missing" in await site.restore("--until=2999-01-01T00:00:00Z")
    verified = await site.cute("verify", "--json")
    assert (verified["sound"], verified["damages"]) == (2, [])
    assert verified["replayed"] > 20


async def test_offset_is_found_in_a_stream_that_no_backup_has(site: Site) -> None:
    async with site.following():
        await site.produce("a", "b", "c")
        await site.client.delete_stream("orders")
        await site.cute("create")
    assert await site.count("--until=orders:2") == 2


@pytest.mark.parametrize("backups", [(), ("old",), ("new",), ("old", "new")], ids=str)
async def test_offset_refers_to_the_newest_stream_of_that_name(site: Site, backups) -> None:
    async with site.following():
        for age in ("old", "new"):
            if age == "new":
                await site.client.delete_stream("orders")
            written = await site.produce(age, age)
            if age in backups:
                await site.cute("create")
    assert (await site.restore("--json", "--until=orders:1"))["last_index"] == written.index - 1


async def test_backup_that_contains_a_later_deletion_is_not_the_base(site: Site) -> None:
    """A backup is dated by its start, but contains all changes up to its checkpoint."""
    async with site.following():
        await site.produce("a")
        before = int(await moment())
        await site.client.delete_stream("orders")
        await site.cute("create")
    name = catalog.manifest_names(site.location)[-1]
    early = msgspec.structs.replace(catalog.load_manifest(site.location, name), timestamp=before)
    site.location.remove(name)
    catalog.save_manifest(site.location, early)
    assert await site.count(f"--until={before}") == 1


def add_entry(site: Site, *commands: Any) -> None:
    """Add a piece with one entry to the end of the archive."""
    archive = site.archive()
    piece = archive.read(archive.pieces[-1]).successor()
    piece.entries.append((piece.term_before, COMMAND + encode_commands([*commands])))
    write_piece(site.location, piece)


async def test_retention_after_the_last_change_is_not_replayed_up_to_a_time(site: Site) -> None:
    async with site.following():
        await site.produce("a", "b")
    stream_id = site.node.replica.backups._machine.streams["orders"].id
    add_entry(site, Tick(1), TrimStream("orders", 2, 1, stream_id))
    assert await site.count(f"--until={await moment()}") == 2
    assert await site.count() == 0


async def test_restore_that_ends_at_an_entry_of_a_wrong_clock_warns(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    clocks = site.node.replica.backups._engine.clocks
    async with site.following():
        await site.produce("a")
        before, own_ms = await moment(), clocks._own_ms
        with monkeypatch.context() as wrong:
            wrong.setattr(clocks, "_own_ms", lambda: own_ms() + 86_400_000)
            await site.produce("b")
        corrected = await site.produce("c")
        after = await moment()
        await site.produce("d")
    assert "clock" not in await site.restore(f"--until={before}")
    assert f"--until-index {corrected.index} " in await site.restore(f"--until={after}")


async def test_entry_of_a_newer_feature_level_is_reported(site: Site) -> None:
    async with site.following():
        await site.produce("a")
    add_entry(site, RaiseLevel(NEWEST_LEVEL + 1, 1))
    assert "requires a newer version of cute" in await site.restore(code=1)
    assert "requires a newer version of cute" in await site.cute("verify", code=1)


@pytest.mark.parametrize(
    ("payload", "kind"),
    [
        (encode_commands([RaiseLevel(NEWEST_LEVEL + 1, 1)]), "not checked"),
        (msgspec.msgpack.encode([[250, "a new command"]]), "not checked"),
        (encode_commands([Tick(1), Tick(2)])[:-1], "damage"),
        (msgspec.msgpack.encode([[17, "a Tick without a time"]]), "damage"),
    ],
)
async def test_undecodable_entry_is_damage_unless_a_newer_build_wrote_it(
    site: Site, payload: bytes, kind: str
) -> None:
    async with site.following():
        await site.produce("a")
    archive = site.archive()
    piece = archive.read(archive.pieces[-1]).successor()
    piece.entries.append((piece.term_before, COMMAND + payload))
    write_piece(site.location, piece)
    assert (await site.cute("verify", code=1)).partition("\t")[0] == kind


@pytest.mark.parametrize("is_pending", [False, True], ids=["in the archive", "in the backup"])
async def test_compaction_is_replayed_with_another_compression_library(
    open_site: Callable, monkeypatch: pytest.MonkeyPatch, is_pending: bool
) -> None:
    site = await open_site(compaction_period=100)
    machine = site.node.replica.backups._machine
    async with site.following():
        await site.client.create_stream("state", busy.COMPACTED | {"compression.type": "zstd"})
        with monkeypatch.context() as stalled:
            if is_pending:
                stalled.setattr(RunWork, "step", lambda _: (0, Outcome.WAITS))
            for number in range(12):
                values = (
                    b" ".join(b"%d" % (n * n * number) for n in range(k, 900)) for k in (0, 1)
                )
                batch = [Record(value, b"k%d" % (number % 5 + k)) for k, value in enumerate(values)]
                await site.client.produce("state", batch * 2 + [Record(bytes(9), b"u%d" % number)])
            await until(lambda: any(row.generation for row in machine.streams["state"].segments))
            await site.cute("create")
            await until(lambda: bool(machine.backlog.compactions) == is_pending)
        newest = {each.key: each.value async for each in site.client.read_iter("state")}
    assert not (await site.cute("verify", "--json"))["damages"]
    if not is_pending:
        site.location.remove(catalog.manifest_names(site.location)[-1])
    monkeypatch.setattr(codec, "ZSTD_LEVEL", -5)
    async with site.restored() as new:
        records = [each async for each in new.client.read_iter("state")]
        assert {each.key: each.value for each in records} == newest
        assert len(records) < 60
        ours, theirs = (
            next(iter(each.streams["state"].segments))
            for each in (new.node.replica.backups._machine, machine)
        )
        assert ours.generation
        assert ours.digest != theirs.digest
    assert (await cute_here("log", "verify", new.node.config.data)).code == 0


async def test_large_kafka_transactions_are_restored_only_if_committed(site: Site) -> None:
    async with site.following(), kafka(site.node.config.http) as end:
        await site.client.create_stream("large")
        producer = await level_6.write_large(end, "large")
        await site.cute("create")
        while_open = await site.archived()
        await level_6.commit_large(end, producer)
        await until(lambda: not site.node.replica.backups._machine.staging_streams)
        await site.cute("create")
    assert not (await site.cute("verify", "--json"))["damages"]
    site.location.remove(catalog.manifest_names(site.location)[-1])
    for options, values in (((), level_6.LARGE), ((f"--until-index={while_open}",), ())):
        async with site.restored(*options) as new:
            assert [each.value async for each in new.client.read_iter("large")] == [*values]


async def test_gap_is_reported_bridged_by_a_backup_and_refused(open_site: Callable, capsys) -> None:
    site = await open_site(**SHORT_LOG)
    async with site.following():
        await site.produce("a")
    lost = await site.client.produce("orders", "in the gap")
    in_gap = await moment()
    await site.drop_log()
    async with site.following():
        await site.produce("c")
    assert "gap in the archive: no node has entries" in capsys.readouterr().err
    info = await site.client.cluster()
    assert "archive_gap" in [each.code for each in diagnose(Survey({"url": info}, {}))]
    before, after = (await site.cute("ls", "--json"))["archive"]
    assert before["last_index"] < lost.index < after["first_index"]
    assert before["until"] in await site.cute("ls")
    for point in (f"--until={in_gap}", f"--until-index={lost.index}", "--until=orders:1"):
        refusal = await site.restore(point, code=1)
        assert f"{before['until']} (index {before['last_index']}) and {after['from']}" in refusal
    assert await site.count(f"--until={before['until']}") == 1
    assert await site.count(f"--until={after['from']}") == 2
    assert await site.count(f"--until={in_gap}", "--no-archive") == 2
    assert await site.count() == 3
    assert not (await site.cute("verify", "--json"))["damages"]


@pytest.mark.parametrize("has_gap", [False, True], ids=["at the start", "after a gap"])
async def test_archiver_takes_a_backup_instead_of_a_damaged_one(
    open_site: Callable, has_gap: bool
) -> None:
    site = await open_site(**SHORT_LOG)
    if has_gap:
        async with site.following():
            await site.produce("a")
        await site.drop_log()
    else:
        await site.client.produce("orders", "a", create=True)
    await site.cute("create")
    flip(site.path / catalog.manifest_names(site.location)[-1], 40)
    async with asyncio.timeout(20), site.following():
        await site.produce("b")
    assert await site.count() == 2


async def test_gap_is_reported_once_while_its_backup_fails(
    open_site: Callable, monkeypatch: pytest.MonkeyPatch, capsys
) -> None:
    site = await open_site(**SHORT_LOG)
    async with site.following():
        await site.produce("a")
    await site.drop_log()
    take, failures = archiver.take, [OSError("the disk is full") for _ in range(5)]

    async def take_at_last(*arguments: Any) -> Any:
        if failures:
            raise failures.pop()
        return await take(*arguments)

    monkeypatch.setattr(archiver, "take", take_at_last)
    async with site.following():
        pass
    assert capsys.readouterr().err.count("gap in the archive") == 1
    assert len([each async for each in site.client.read_iter("_backups.gaps")]) == 1


async def test_running_archiver_reports_a_lost_piece_and_takes_a_backup(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(archiver, "EXPIRY_S", 0.02)
    async with site.following():
        lost = await site.produce("a")
        await site.produce("b")
        (file,) = (each for each in site.archive().pieces if each.first <= lost.index <= each.last)
        site.location.remove(file.name)
        async with asyncio.timeout(20):
            while (await site.client.cluster()).archive_gap_at is None:
                await asyncio.sleep(0.02)
        await until(lambda: len(site.archive().backups) == 2)
        await site.produce("c")
    assert await site.count() == 3
    assert len(site.archive().backups) == 2


async def test_restarted_archiver_continues_the_archive_not_the_newest_backup(site: Site) -> None:
    async with site.following():
        await site.produce("a")
    await site.client.produce("orders", "b")
    between = await moment()
    await site.client.delete_stream("orders")
    await site.cute("create")
    async with site.following():
        pass
    assert len(site.archive().ranges()) == 1
    assert await site.count(f"--until={between}") == 2


async def test_time_before_the_archive_is_restored_from_the_backups(site: Site) -> None:
    await site.client.produce("orders", "a", create=True)
    await site.cute("create")
    await site.client.produce("orders", "b")
    early = await moment()
    await site.client.produce("orders", "c")
    await site.cute("create")
    async with site.following():
        await site.produce("d")
    for point in (early, "orders:2"):
        done = await site.restore("--json", f"--until={point}")
        assert (done["streams"]["orders"]["records"], "archive" in done) == (2, False)


async def test_two_archivers_overlap_and_stand_in_for_a_damaged_piece(site: Site) -> None:
    async with site.following(), site.following():
        await site.produce(*"abcd")
    assert await site.count() == 4
    archive = site.archive()
    whole = archive.read(archive.pieces[0])
    entries = archive.entries(whole.last, whole.entries[-1][0], NO_PROGRESS)
    whole.entries += [(each.term, each.payload) for each in entries]
    write_piece(site.location, whole)
    flip(site.path / archive.pieces[0].name, 40)
    assert await site.count() == 4
    assert not (await site.cute("verify", "--json"))["damages"]


@pytest.mark.parametrize("harm", ["flip", "remove"])
async def test_harmed_piece_is_reported_and_earlier_moments_are_restored(site: Site, harm) -> None:
    async with site.following():
        await site.produce("a")
        lost = await site.produce("b")
        after = await moment()
        await site.produce("c")
    (file,) = (each for each in site.archive().pieces if each.first <= lost.index <= each.last)
    if harm == "flip":
        flip(site.path / file.name, 40)
        assert f"--until-index {file.first - 1} restores" in await site.restore(code=1)
        assert "checksum does not match" in await site.cute("verify", code=1)
    else:
        site.location.remove(file.name)
        missing = f"entries {file.first} to {file.last} are missing"
        assert missing in await site.restore()
        assert missing in await site.restore(f"--until={after}", code=1)
        assert missing in await site.cute("verify", code=1)
        assert missing in await site.cute("ls", code=1)
        async with site.following():  # fetches them again
            await site.produce("d")
        assert await site.count() == 4
    assert await site.count(f"--until-index={file.first - 1}") == 1
    assert await site.count("--until=orders:0") == 0


@pytest.mark.parametrize(
    ("old", "new", "difference"),
    [(b"payment", b"PAYMENT", "stream orders differs"), (b"billing", b"BILLING", "GroupRows")],
)
async def test_verify_compares_the_replayed_state_with_the_next_backup(
    site: Site, old: bytes, new: bytes, difference: str
) -> None:
    async with site.following():
        await site.produce("payment")
        await site.client.commit_offset("billing", "orders", 1)
        await site.cute("create")
    archive = site.archive()
    for file in archive.pieces:
        piece = archive.read(file)
        piece.entries = [
            (term, bytes(payload).replace(old, new)) for term, payload in piece.entries
        ]
        piece.digest_before = None
        site.location.remove(file.name)
        write_piece(site.location, piece)
    assert difference in await site.cute("verify", code=1)


async def test_archiver_stops_if_the_cluster_was_rolled_back(site: Site) -> None:
    """The copy has the same cluster id, and reaches the same indexes in the same term."""
    data, copy = Path(site.node.config.data), site.folder / "copy"
    await site.client.create_stream("orders")
    await site.cute("create")
    await site.node.replica.stop()
    shutil.copytree(data, copy)
    await site.node.restart()
    async with site.following():
        await site.produce("a", "b")
    await site.node.replica.stop()
    shutil.rmtree(data)
    copy.rename(data)
    await site.node.restart()
    archive = site.archive()
    for count in (0, 10):  # its log is shorter than the archive, then longer
        for _ in range(count):
            await site.client.produce("orders", "another history")
        with pytest.raises(Diverged, match="copied or rolled back"):
            async with site.following():
                pass
    assert site.archive().pieces == archive.pieces


async def test_archiver_waits_for_the_location_with_bounded_memory(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(archiver, "PIECE_BYTES", 100_000)
    sizes = []

    def fail(_name: str, data: bytes) -> None:
        sizes.append(len(data))
        raise UnreachableLocation("the store is down")

    async with site.following():
        await site.produce("a")
        with monkeypatch.context() as outage:
            outage.setattr(site.location, "write", fail)
            for _ in range(12):
                await site.client.produce("orders", bytes(300_000))
            failures = len(sizes)
            await until(lambda: len(sizes) > failures + 2)
    assert max(sizes) < 1_500_000
    assert await site.count() == 13


async def test_response_with_a_wrong_checksum_is_not_archived(site: Site, monkeypatch) -> None:
    encode, harmed = RaftEntries.encode, []

    def harm_once(self: RaftEntries) -> bytes:
        if b"payment" not in (data := encode(self)) or harmed:
            return data
        harmed.append(data)
        return data.replace(b"payment", b"PAYMENT")

    monkeypatch.setattr(RaftEntries, "encode", harm_once)
    async with site.following():
        await site.produce("payment")
    assert harmed
    assert not any(b"PAYMENT" in path.read_bytes() for path in pieces_in(site.path))


async def test_restored_cluster_is_archived_beside_its_predecessor(site: Site, monkeypatch) -> None:
    async with site.following():
        await site.produce("a", "mistake")
    old = site.archive()
    async with site.restored("--until=orders:1") as new:
        async with new.following():
            await new.produce("b", "c")
        assert await new.count(f"--cluster-id={new.archive().cluster_id}") == 3
        assert await new.count(f"--cluster-id={old.cluster_id}") == 2
        assert len((await new.cute("ls", "--json"))["archive"]) == 2

        await new.cute("create", "--keep=1d")
        assert site.archive().pieces == old.pieces
        later_ns = time.time_ns() + 2 * 86_400 * 10**9
        monkeypatch.setattr(time, "time_ns", lambda: later_ns)
        await new.cute("create", "--keep=1d", f"--predecessor={old.cluster_id}")
        assert not pieces_in(site.path)


async def test_expiry_removes_pieces_up_to_the_newest_older_backup(site: Site) -> None:
    async with site.following():
        await site.produce("a")
        await site.cute("create")
        await site.produce("b")
        limit = await moment()
        await site.produce("c")
        await site.cute("create")
    archive = site.archive()
    leftover = site.path / f"{archive.pieces[0].name}.123.partial"
    leftover.touch()
    assert site.archive().expire(int(limit)) > 0
    (left,) = site.archive().ranges()
    assert left.first_index == archive.backups[1].raft_index
    assert not leftover.exists()
    assert await site.count(f"--until={limit}") == 2
    assert not (await site.cute("verify", "--json"))["damages"]


@pytest.mark.parametrize("folder", ["archive", "backups"])
async def test_unreadable_folder_is_not_taken_for_an_empty_one(
    site: Site, monkeypatch: pytest.MonkeyPatch, folder: str
) -> None:
    """A restore would leave out the archive, and expiry would remove all of it."""
    async with site.following():
        await site.produce("a")
    pieces, scandir = pieces_in(site.path), os.scandir

    def refuse(path: Any) -> Any:
        if str(path).startswith(str(site.path / folder)):
            raise PermissionError(errno.EACCES, "Permission denied", path)
        return scandir(path)

    with monkeypatch.context() as unreadable:
        unreadable.setattr(os, "scandir", refuse)
        with suppress(PermissionError):
            site.archive().expire()
        assert f"{site.path / folder}" in await site.restore(code=1)
        assert "Permission denied" in await site.cute("verify", code=1)
    assert pieces_in(site.path) == pieces


async def test_archiver_takes_backups_so_that_pieces_can_expire(site: Site) -> None:
    async with site.following(keep_s=0.1):
        await site.produce("a")
        first = pieces_in(site.path)[0]
        await until(lambda: not first.exists())
        await site.produce("b")
    assert await site.count() == 2


async def test_lag_is_reported_until_unfollow(site: Site, monkeypatch) -> None:
    async def findings() -> list[str]:
        info = await site.client.cluster()
        with monkeypatch.context() as later:
            now = time.time()
            later.setattr(time, "time", lambda: now + 301)
            found = diagnose(Survey({"url": info}, {}))
        return [each.code for each in found if each.runbook == "archive"]

    assert await findings() == []
    async with site.following():
        pass
    assert await findings() == ["archive_behind"]
    done = await cute_here("backup", "unfollow", CUTE_SERVER=site.node.config.http_url)
    assert done.code == 0
    assert await findings() == []


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("follow x --every 1ms", "expected at least 10ms"),
        ("follow x --keep 12m --every 1ms", "minutes or months"),
        ("follow x --keep 12min --every 1ms", "expected at least 10ms"),
        ("restore x --data d --id n1 --cluster n1=h:1 --until-index 5 --no-archive", "combined"),
        ("restore x --data d --id n1 --cluster n1=h:1 --until @5", "--until-index 5"),
    ],
)
async def test_invalid_options_are_refused(words: str, message: str) -> None:
    done = await cute_here("backup", *words.split())
    assert (done.code, message in done.stderr) == (2, True), done.stderr


@pytest.mark.parametrize(
    "version", sampled(kept_archives.VERSIONS, ["0.4.0", "0.6.0", "0.7.0", "0.8.0", NEWEST])
)
async def test_archive_of_a_release_is_verified_and_replayed(site: Site, version: str) -> None:
    site.path = copied(f"archive-{version}", site.folder)
    verified = await site.cute("verify", "--json")
    assert (verified["sound"], verified["damages"]) == (2, [])
    max(site.path.glob("backups/*")).unlink()
    for until_ms, expected in facts_of(f"archive-{version}"):
        async with site.restored(f"--until={until_ms}") as new:
            assert await kept_archives.facts(new.client) == expected | {"tokens": []}
    # The archive ends with the revocation of its only token.
    done = await site.restore("--json", f"--until={until_ms}")
    assert done["revoked_tokens"] == expected["tokens"]


async def values_of(site: Site, stream: str) -> list[str]:
    return [each.value.decode() async for each in site.client.read_iter(stream)]


@pytest.mark.parametrize("backups", [(), ("before",), ("after",), ("before", "after")], ids=str)
async def test_deleted_stream_is_restored_from_the_archive(site: Site, backups) -> None:
    async with site.following():
        await site.produce("a")
        if "before" in backups:
            await site.cute("create")
        await site.produce("b")
        early = await moment()
        await site.produce("c")
        await site.client.commit_offset("billing", "orders", 2)
        await site.client.delete_stream("orders")
        if "after" in backups:
            await site.cute("create")
        await site.archived()
        for name, point, count in (("x", early, 2), ("y", "orders:1", 1)):
            await site.cute("restore-stream", "orders", f"--as={name}", f"--until={point}")
            assert await values_of(site, name) == ["a", "b"][:count]
        assert "warning" not in await site.cute("restore-stream", "orders")
        assert await values_of(site, "orders") == ["a", "b", "c"]
        assert await site.client.committed_offset("billing", "orders") == 2
        await site.archived()
        assert "nothing was changed" in await site.cute("restore-stream", "orders")
    if "before" in backups:
        await site.cute("restore-stream", "orders", "--as=z", "--no-archive")
        assert await values_of(site, "z") == ["a"]


async def test_trimmed_records_are_restored_from_the_archive(site: Site) -> None:
    async with site.following():
        await site.produce("a", "b", "c")
        await site.client.trim("orders", 2)
    await site.cute("restore-stream", "orders", "--as=trimmed")
    assert await values_of(site, "trimmed") == ["a", "b"]


async def test_archived_streams_of_one_name_are_listed_with_their_times(site: Site) -> None:
    async with site.following():
        for values in ("ab", "c"):
            await site.produce(*values)
            await site.client.delete_stream("orders")
            await site.cute("create")
    choices = (await site.cute("restore-stream", "orders", code=2)).split("  --until ")[1:]
    for choice, values in zip(choices, ("c", "ab"), strict=True):
        await site.cute("restore-stream", "orders", f"--as={values}", "--until", choice.split()[0])
        assert await values_of(site, values) == [*values]


async def test_large_kafka_transaction_of_a_deleted_stream_is_restored(site: Site) -> None:
    async with site.following(), kafka(site.node.config.http) as end:
        await site.client.create_stream("large")
        await level_6.commit_large(end, await level_6.write_large(end, "large"))
        await site.client.delete_stream("large")
    await site.cute("restore-stream", "large")
    assert [each.value async for each in site.client.read_iter("large")] == [*level_6.LARGE]


@pytest.mark.parametrize("arrives", [False, True])
async def test_restore_of_a_stream_waits_for_its_deletion_to_be_archived_or_warns(
    site: Site, monkeypatch: pytest.MonkeyPatch, arrives: bool
) -> None:
    async with site.following():
        await site.produce("a")
    await site.client.produce("orders", "b")
    await site.client.delete_stream("orders")
    wait, url = stream_planning._await_archive, site.node.config.http_url

    async def archive_meanwhile(*arguments: Any) -> Any:
        async with AsyncClient(url) as client, Site(site.node, client, site.folder).following():
            return await wait(*arguments)

    if arrives:
        monkeypatch.setattr(stream_planning, "_await_archive", archive_meanwhile)
    else:
        monkeypatch.setattr(stream_planning, "ARCHIVE_WAIT_S", 0)
    printed = await site.cute("restore-stream", "orders")
    assert ("may be missing" in printed) != arrives
    assert await values_of(site, "orders") == ["a", "b"][: 1 + arrives]


@pytest.mark.parametrize("has_backup", [False, True])
async def test_cluster_is_restored_to_just_before_a_streams_last_deletion(
    site: Site, has_backup: bool
) -> None:
    async with site.following():
        for values in ("a", "bc"):
            await site.produce(*values)
            await site.client.delete_stream("orders")
        await site.produce(*"def")
        await site.client.create_stream("later")
        if has_backup:
            await site.cute("create")
    streams = (await site.restore("--json", "--until-deleted=orders"))["streams"]
    assert (streams["orders"]["records"], "later" in streams) == (2, False)
    assert "orders was deleted at 2" in await site.restore("--until-deleted=orders")
    for name in ("later", "unknown"):
        assert f"no deletion of {name}" in await site.restore(f"--until-deleted={name}", code=1)
    for option in ("--no-archive", "--until-index=5", "--until=orders:1"):
        assert "combined" in await site.restore("--until-deleted=orders", option, code=2)


async def test_deletion_in_a_gap_is_not_taken_for_an_exact_one(
    open_site: Callable, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stream_planning, "ARCHIVE_WAIT_S", 0)
    site = await open_site(**SHORT_LOG)
    async with site.following():
        await site.produce("a")
    await site.client.delete_stream("orders")
    await site.drop_log()
    async with site.following():
        await site.client.create_stream("later")
    assert "is in a gap" in await site.restore("--until-deleted=orders", code=1)
    assert "may be missing" in await site.cute("restore-stream", "orders")
    assert await values_of(site, "orders") == ["a"]


async def test_restore_prints_the_milliseconds_of_its_time(site: Site) -> None:
    await site.cute("create")
    assert ":15.087" in await site.restore("--until=2999-01-01T00:00:15.087Z")


async def test_reports_of_one_record_and_one_backup_use_the_singular(site: Site) -> None:
    await site.client.produce("orders", "a", create=True)
    await site.client.commit_offset("billing", "orders", 1)
    await site.cute("create")
    assert "1 backup can be restored" in await site.cute("verify")
    assert "kept orders: 1 record," in await site.restore()
    await site.client.delete_stream("orders")
    printed = await site.cute("restore-stream", "orders")
    assert "restored 1 record to orders, as of 2" in printed
    assert "groups resume at:" in printed


async def test_compacted_partitions_of_a_deleted_stream_are_restored(open_site: Callable) -> None:
    site = await open_site(compaction_period=100)
    client, streams = site.client, site.node.replica.backups._machine.streams

    async def newest(names: list[str]) -> list[dict[bytes, bytes]]:
        return [{each.key: each.value async for each in client.read_iter(name)} for name in names]

    async with site.following():
        await client.create_stream("state", busy.COMPACTED, partitions=2)
        names = (await client.stream("state")).partitions
        for number in range(12):
            for name in names:
                value = f"{name} {number} ".encode() * 600
                await client.produce(name, [Record(value, b"k%d" % (number % 5))] * 2)
        await until(
            lambda: all(any(r.generation for r in streams[stored_name(n)].segments) for n in names)
        )
        expected = await newest(names)
        await client.delete_stream("state")
    await site.cute("restore-stream", "state")
    assert await newest(names) == expected
