"""Backups of one real node, and their failure modes."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import threading
import time
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from cute_logger.client import AsyncClient
from cute_logger.client.api.backups import BackupCalls
from cute_logger.commands.backup import catalog, create
from cute_logger.commands.backup.catalog import Backup, BadBackup
from cute_logger.commands.backup.contents import check
from cute_logger.commands.backup.location import (
    Folder,
    InvalidLocation,
    ObjectStorage,
    parse_location,
)
from cute_logger.commands.backup.point_in_time import (
    BackupRollForward,
    RestorePoint,
    backups_around,
)
from cute_logger.commands.backup.progress import NO_PROGRESS
from cute_logger.commands.backup.restoring import build
from cute_logger.storage.errors import WrongFormat
from support.backups import newest_backup
from support.command import cute_here
from support.data_folders import flip
from support.owners import as_root, give_away, of_others
from support.waiting import until

from ...node.conftest import Node, leading, node_config

pytestmark = pytest.mark.slow

CLUSTER = {"n1": ("127.0.0.1", 1), "n2": ("127.0.0.1", 2)}
DAY_MS = 86_400_000


@pytest.mark.parametrize("who", ["", "me@", "me:pass@", "me:p@ss@"])
def test_displayed_backup_location_has_no_password(who) -> None:
    assert ObjectStorage(f"ftp://{who}host/b@b", None, "b@b").url == "ftp://host/b@b"


@pytest.mark.parametrize("url", ["{}", "{}/", "file://{}", "FILE://localhost{}", " {} "])
def test_backup_folder_is_shown_as_an_absolute_path(tmp_path, url) -> None:
    assert parse_location(url.format(tmp_path)).url == str(tmp_path)


@pytest.mark.parametrize(
    ("url", "wanted"),
    [
        ("s3:/bucket/cute", "s3://bucket/folder"),
        ("nas:/backups", "mounted"),
        ("me@nas:backups", "mounted"),
        (r"C:\backups", "mounted"),
        (r"\\nas\backups", "mounted"),
        ("file://nas/backups", "file:///folder"),
        ("s3://", "has no bucket name"),
        ("http://localhost:9000/bucket", "AWS_ENDPOINT_URL=http://localhost:9000"),
        ("/etc/passwd", "is a file"),
    ],
)
def test_invalid_backup_location_is_refused(tmp_path, monkeypatch, url, wanted) -> None:
    monkeypatch.chdir(tmp_path)
    with pytest.raises(InvalidLocation, match=wanted):
        parse_location(url)
    assert not list(tmp_path.iterdir())


@pytest.fixture
async def calls(node: Node) -> AsyncIterator[BackupCalls]:
    """Backup calls to a node that has a stream of several segments."""
    await node.create("orders", **{"segment.bytes": "16KiB"})
    for number in range(12):
        await node.append("orders", f"{number:04d}" * 2000)
    async with AsyncClient([node.config.http_url]) as client:
        yield BackupCalls(client)


@pytest.fixture
def place(tmp_path: Path) -> Folder:
    return Folder(str(tmp_path / "backups"))


def checked(place: Folder) -> list[str]:
    """Return the reasons why backups cannot be restored, oldest backup first."""
    reasons = []
    for name in catalog.manifest_names(place):
        try:
            check(place, catalog.load_manifest(place, name), NO_PROGRESS, {})
        except BadBackup as error:
            reasons.append(str(error))
    return reasons


def harmed(path: Path, harm: str) -> None:
    size = path.stat().st_size
    if harm == "flip":
        flip(path, size // 2)
    elif harm == "cut":
        os.truncate(path, size - 1)
    else:
        path.unlink()


@pytest.mark.quick
async def test_incremental_backup_sends_only_new_data(
    node: Node, calls: BackupCalls, place: Folder
) -> None:
    first = await create.take(calls, place, NO_PROGRESS)
    again = await create.take(calls, place, NO_PROGRESS)
    assert again.backup.pieces == first.backup.pieces
    await node.append("orders", "new" * 100)
    await node.call("POST", "/v1/streams/orders/trim", status=200, json={"before": 7})
    third = await create.take(calls, place, NO_PROGRESS)
    assert len(set(third.backup.pieces) - set(first.backup.pieces)) == 1
    assert len(third.backup.pieces) < len(first.backup.pieces)
    assert third.backup.streams == {"orders": 6}
    assert checked(place) == []


async def test_backup_with_an_empty_newest_segment_verifies_and_restores(
    start_node: Any, place: Folder, tmp_path: Path
) -> None:
    """The active segment of an idle compacted stream is sealed, which leaves an empty one."""
    node = await start_node(compaction_period=100)
    await node.create("vault", **{"cleanup.policy": "compact", "max.compaction.lag.ms": 1})
    async with AsyncClient([node.config.http_url]) as client:
        await client.produce("vault", "secret", key="c7")
        async with asyncio.timeout(60):
            while True:
                backup = (await create.take(BackupCalls(client), place, NO_PROGRESS)).backup
                (log,) = catalog.load_state(place, backup).logs.values()
                if log.segments[-1] == (1, 0):
                    break
                await asyncio.sleep(0.1)
    assert checked(place) == []
    config = node_config(tmp_path / "restored")
    build(place, backup, config.data, "n1", config.cluster, NO_PROGRESS)
    async with leading(config) as restored:
        async with AsyncClient([config.http_url]) as client:
            assert (await client.produce("vault", "next", key="c8")).first_offset == 1
        records = (await restored.read("vault"))["records"]
        assert [record["value"] for record in records] == ["secret", "next"]


@pytest.fixture
def unheld(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make backups behave as if the node did not support holds on segments."""

    @asynccontextmanager
    async def without_a_hold(self: BackupCalls) -> AsyncIterator[bytes]:
        yield await self.checkpoint()

    monkeypatch.setattr(BackupCalls, "held_checkpoint", without_a_hold)


@pytest.mark.usefixtures("unheld")
async def test_backup_restarts_when_a_segment_disappears(
    node: Node, calls: BackupCalls, place: Folder, monkeypatch: pytest.MonkeyPatch
) -> None:
    segment, asked = BackupCalls.segment, []

    async def trimmed_before(self: BackupCalls, *args: Any) -> bytes:
        if not asked:
            await node.call("POST", "/v1/streams/orders/trim", status=200, json={"before": 9})
            await calls.checkpoint()  # only then the files go
        asked.append(args)
        return await segment(self, *args)

    monkeypatch.setattr(BackupCalls, "segment", trimmed_before)
    taken = await create.take(calls, place, NO_PROGRESS)
    assert taken.backup.streams == {"orders": 3}
    assert checked(place) == []


@pytest.mark.usefixtures("unheld")
async def test_backup_copies_remaining_segments_before_restarting(
    node: Node, calls: BackupCalls, place: Folder, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After each checkpoint that the backup fetches, another stream's segments are trimmed."""
    streams = ["orders", "more", "most"]
    for stream in streams[1:]:
        await node.create(stream, **{"segment.bytes": "16KiB"})
        for number in range(12):
            await node.append(stream, f"{number:04d}" * 2000)
    checkpoint, states = BackupCalls.checkpoint, []

    async def trimmed_behind(self: BackupCalls) -> bytes:
        states.append(await checkpoint(self))
        if len(states) <= len(streams):
            path = f"/v1/streams/{streams[len(states) - 1]}/trim"
            await node.call("POST", path, status=200, json={"before": 9})
            await checkpoint(self)  # only then the files go
        return states[-1]

    monkeypatch.setattr(BackupCalls, "checkpoint", trimmed_behind)
    monkeypatch.setattr(create, "COPIERS", 1)
    await create.take(calls, place, NO_PROGRESS)
    assert len(states) == 2
    assert checked(place) == []


async def test_interrupted_backup_keeps_earlier_ones_and_the_next_resumes(
    node: Node, calls: BackupCalls, place: Folder, monkeypatch: pytest.MonkeyPatch
) -> None:
    await create.take(calls, place, NO_PROGRESS)
    for number in range(12):
        await node.append("orders", f"{number:04d}" * 2000)
    write, left = Folder.write, 0

    def written(self: Folder, name: str, data: bytes) -> None:
        nonlocal left
        if not left:
            raise OSError("no more")
        left -= 1
        write(self, name, data)

    monkeypatch.setattr(Folder, "write", written)
    for count in range(20):
        left = count
        known = set(place.files())
        try:
            taken = await create.take(calls, place, NO_PROGRESS)
            break
        except OSError:
            assert len(catalog.manifest_names(place)) == 1
            assert checked(place) == []
    assert known & set(taken.backup.pieces)
    assert len(catalog.manifest_names(place)) == 2
    assert checked(place) == []


async def test_every_damage_is_found_and_named(
    calls: BackupCalls, place: Folder, tmp_path: Path
) -> None:
    owner = (await create.take(calls, place, NO_PROGRESS)).backup.cluster_id
    whole = tmp_path / "whole"
    os.rename(place.url, whole)
    names = [str(path.relative_to(whole)) for path in whole.rglob("*") if path.is_file()]
    assert len(names) > 5
    for name in names:
        for harm in ("flip", "cut", "remove"):
            shutil.copytree(whole, place.url)
            harmed(Path(place.url, name), harm)
            if name.startswith("backups/"):
                assert harm == "remove" or name in str(checked(place))
            else:
                (reason,) = checked(place)
                assert name in reason
                target = tmp_path / "data"
                with pytest.raises(BadBackup, match=name.replace("+", ".")):
                    build(
                        place,
                        newest_backup(place, owner),
                        str(target),
                        "n1",
                        CLUSTER,
                        NO_PROGRESS,
                    )
                assert not (target / "format").exists()
            shutil.rmtree(place.url)


async def test_segments_from_a_divergent_history_are_refused(
    node: Node, calls: BackupCalls, place: Folder
) -> None:
    """The segments have valid checksums and the expected offsets."""
    await node.create("other", **{"segment.bytes": "16KiB"})
    for number in range(12):
        await node.append("other", f"{number:04d}" * 2000)
    taken = (await create.take(calls, place, NO_PROGRESS)).backup
    pieces = {name.split("segments/")[1].split("/")[0]: name for name in taken.pieces}
    first, second = (
        sorted(name for name in taken.pieces if f"/{stream}/" in name)[1]
        for stream in sorted(pieces)[:2]
    )
    label = first.rpartition(".")[0]
    mixed = catalog.write_with_digest(place, label, place.read(second))
    names = [mixed if name == first else name for name in taken.pieces]
    taken.pieces[:] = names
    catalog.save_manifest(place, taken)
    (reason,) = checked(place)
    assert mixed in reason
    assert "does not continue" in reason


async def test_a_backup_is_restored_into_an_empty_folder_only(
    calls: BackupCalls, place: Folder, tmp_path: Path
) -> None:
    backup = (await create.take(calls, place, NO_PROGRESS)).backup
    target = tmp_path / "data"
    target.mkdir()
    (target / "notes").write_text("mine")
    with pytest.raises(WrongFormat, match="notes"):
        build(place, backup, str(target), "n1", CLUSTER, NO_PROGRESS)
    (target / "notes").unlink()
    done = build(place, backup, str(target), "n1", CLUSTER, NO_PROGRESS)
    assert done.old_cluster_id == backup.cluster_id != done.new_cluster_id
    with pytest.raises(WrongFormat, match="requires an empty folder"):
        build(place, backup, str(target), "n1", CLUSTER, NO_PROGRESS)


@as_root
def test_concurrent_writes_to_a_new_folder_preserve_ownership(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    place, chown = Folder(str(give_away(tmp_path))), os.chown
    other = threading.Thread(target=place.write, args=("new/second", b"2"))

    def chown_late(path: str, *owner: int, **options: Any) -> None:
        if other.ident is None:
            other.start()
            other.join(0.2)  # it must wait until the folder has its owner
        chown(path, *owner, **options)

    monkeypatch.setattr(os, "chown", chown_late)
    place.write("new/first", b"1")
    other.join()
    assert (place.read("new/second"), of_others(tmp_path)) == (b"2", [])


@as_root
async def test_backup_and_restore_as_root_preserve_ownership(
    calls: BackupCalls, place: Folder, tmp_path: Path
) -> None:
    for folder in (tmp_path / "backups", tmp_path / "data"):
        folder.mkdir()
        give_away(folder)
    backup = (await create.take(calls, place, NO_PROGRESS)).backup
    build(place, backup, str(tmp_path / "data"), "n1", CLUSTER, NO_PROGRESS)
    assert len(list((tmp_path / "data").iterdir())) > 3
    assert of_others(tmp_path / "backups") == of_others(tmp_path / "data") == []


async def test_old_backups_are_pruned_once_a_later_one_is_old_enough(
    node: Node, calls: BackupCalls, place: Folder
) -> None:
    taken = []
    for number in range(3):
        taken.append((await create.take(calls, place, NO_PROGRESS)).backup)
        await node.call("POST", "/v1/streams/orders/trim", status=200, json={"before": 4 * number})
        await asyncio.sleep(0.002)
    now_ms, owner = taken[1].timestamp + DAY_MS, taken[0].cluster_id
    assert catalog.prune(place, [owner], DAY_MS, now_ms) == []
    removed = catalog.prune(place, [owner], DAY_MS, now_ms + 1)
    assert [name.startswith(taken[0].label) for name in removed] == [True]
    count = len(place.files())
    make_old(place)
    catalog.prune(place, [owner], DAY_MS, now_ms + 1)
    assert len(place.files()) < count
    assert checked(place) == []
    assert len(catalog.prune(place, [owner], DAY_MS, now_ms + DAY_MS)) == 1
    assert newest_backup(place, owner) == taken[2]


def make_old(place: Folder) -> None:
    for name in place.files():
        os.utime(Path(place.url, name), (0, 0))


async def test_clusters_sharing_a_location_keep_their_own_backups(
    node: Node, calls: BackupCalls, place: Folder, tmp_path: Path
) -> None:
    """The second cluster was restored from the first."""
    first = (await create.take(calls, place, NO_PROGRESS)).backup
    leads, _ = await restored(place, RestorePoint(first.timestamp), tmp_path / "second")
    async with leads as second, AsyncClient([second.config.http_url]) as client:
        made = [
            (await create.take(BackupCalls(client), place, NO_PROGRESS)).backup for _ in range(2)
        ]
        await node.append("orders", "of the first")
        await asyncio.sleep(0.002)
        latest = (await create.take(calls, place, NO_PROGRESS)).backup
        moment = RestorePoint(stream="orders", offset=12)
        assert backups_around(place, first.cluster_id, moment) == (first, latest)
        assert newest_backup(place, made[0].cluster_id) == made[1]
        place.write("notes.txt", b"not ours")
        await check_choices(place, first, made[1], tmp_path / "third")
        make_old(place)
        kept, now_ms = place.files().keys(), latest.timestamp + 9 * DAY_MS
        removed = catalog.prune(place, [made[0].cluster_id], DAY_MS, now_ms)
        assert [name.startswith(made[0].label) for name in removed] == [True]
        assert kept - place.files().keys() <= {*removed, made[0].checkpoint}
        assert checked(place) == []
        both = [first.cluster_id, made[0].cluster_id]
        assert len(catalog.prune(place, both, DAY_MS, now_ms)) == 2
        assert newest_backup(place, first.cluster_id) == latest
        assert "notes.txt" in place.files()


async def check_choices(place: Folder, first: Backup, second: Backup, folder: Path) -> None:
    """Check that `cute` does not guess the cluster, and accepts a prefix of its id."""
    words = ("backup", "restore", place.url, "--data", str(folder), "--id", "n1")
    words += ("--cluster", "n1=127.0.0.1:1", "--json")
    refused = await cute_here(*words)
    assert refused.code == 2
    for told in (first.cluster_id, second.cluster_id, "streams orders", "--cluster-id"):
        assert told in refused.stderr
    unknown = await cute_here(*words, "--cluster-id", "other")
    assert "there is no backup of cluster other" in unknown.stderr
    done = await cute_here(*words, "--cluster-id", second.cluster_id[:9])
    assert json.loads(done.stdout)["backup"]["cluster_id"] == second.cluster_id
    listed = await cute_here("backup", "ls", place.url, "--cluster-id", second.cluster_id[:9])
    assert len(listed.stdout.splitlines()) == 2


async def restored(
    place: Folder, moment: RestorePoint, folder: Path
) -> tuple[AbstractAsyncContextManager[Node], set[str]]:
    """Restore a node to a point in time; also return the streams that end before that time."""
    config = node_config(folder)
    owner = catalog.owner_of(catalog.manifest_names(place)[0]) or ""
    backup, later = backups_around(place, owner, moment)
    roll_forward = BackupRollForward(place, backup, later, moment) if later is not None else None
    build(place, backup, config.data, "n1", config.cluster, NO_PROGRESS, roll_forward)
    return leading(config), roll_forward.lacking if roll_forward is not None else set()


async def values(node: Node, stream: str) -> list[str]:
    return [record["value"] for record in (await node.read(stream))["records"]]


@pytest.mark.quick
async def test_restore_to_a_time_between_two_backups(
    node: Node, calls: BackupCalls, place: Folder, tmp_path: Path
) -> None:
    await create.take(calls, place, NO_PROGRESS)
    before = await values(node, "orders")
    once = {"headers": {"Idempotency-Key": "once"}}
    await node.append("orders", "wanted", **once)
    await node.create("new", **{"segment.bytes": "16KiB"})
    for number in range(5):
        last = await node.append("new", f"{number:04d}" * 2000)
    await until(lambda: time.time() * 1000 > last["timestamp"] + 1)
    await node.append("orders", "not wanted")
    await node.append("new", "not wanted")
    await node.call("POST", "/v1/streams/orders/trim", status=200, json={"before": 9})
    await create.take(calls, place, NO_PROGRESS)

    moments = RestorePoint(last["timestamp"]), RestorePoint(stream="orders", offset=13)
    for number, moment in enumerate(moments):
        leads, lacking = await restored(place, moment, tmp_path / str(number))
        assert lacking == set()
        async with leads as new:
            assert await values(new, "orders") == [*before, "wanted"]
            assert await values(new, "new") == [f"{number:04d}" * 2000 for number in range(5)]
            again = await new.append("orders", "wanted", **once)
            assert (again["duplicate"], again["first_offset"]) == (True, 12)
            assert (await new.append("orders", "next"))["first_offset"] == 13
            for name, end in (("orders", 13), ("new", 5)):
                created, fork = new.replica.reads.find(name).epochs.forks
                assert (created,) == node.replica.reads.find(name).epochs.forks
                assert (fork.offset, fork.epoch > created.epoch) == (end, True)


async def test_restore_names_streams_that_lack_records_before_the_target_time(
    node: Node, calls: BackupCalls, place: Folder, tmp_path: Path
) -> None:
    await node.create("gone")
    await node.append("gone", "kept")
    await create.take(calls, place, NO_PROGRESS)
    before = await values(node, "orders")
    await node.append("gone", "lost")
    await node.call("DELETE", "/v1/streams/gone", status=204)
    await node.append("orders", "lost")
    await node.call("POST", "/v1/streams/orders/trim", status=200, json={"before": 13})
    last = await node.append("orders", "behind that")
    await until(lambda: time.time() * 1000 > last["timestamp"] + 1)
    await create.take(calls, place, NO_PROGRESS)
    leads, lacking = await restored(place, RestorePoint(last["timestamp"]), tmp_path / "new")
    assert lacking == {"gone", "orders"}
    async with leads as new:
        assert await values(new, "gone") == ["kept"]
        assert await values(new, "orders") == before


async def test_restore_names_a_stream_whose_earlier_records_are_all_gone(
    node: Node, calls: BackupCalls, place: Folder, tmp_path: Path
) -> None:
    await node.create("new", **{"segment.bytes": "16KiB"})
    await create.take(calls, place, NO_PROGRESS)
    before = await values(node, "orders")
    for stream in ("orders", "new"):
        for _ in range(2):
            last = await node.append(stream, "lost" * 2000)
    await until(lambda: time.time() * 1000 > last["timestamp"] + 1)
    for stream, end in (("orders", 14), ("new", 2)):
        await node.append(stream, "not wanted" * 1000)
        await node.call("POST", f"/v1/streams/{stream}/trim", status=200, json={"before": end})
    await create.take(calls, place, NO_PROGRESS)
    leads, lacking = await restored(place, RestorePoint(last["timestamp"]), tmp_path / "new")
    assert lacking == {"new", "orders"}
    async with leads as new:
        assert await values(new, "orders") == before


async def test_slow_response_does_not_date_a_backup_before_its_start(
    node: Node, calls: BackupCalls, place: Folder, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A restore to a time just before a deletion would pick the backup taken after it."""
    log = BackupCalls.log

    async def slow_log(*arguments, **options) -> bytes:
        response = await log(*arguments, **options)
        await asyncio.sleep(0.2)
        return response

    monkeypatch.setattr(BackupCalls, "log", slow_log)
    await asyncio.sleep(0.01)  # later than the last append, which also bounds the date
    began_ms = time.time_ns() // 1_000_000
    assert (await create.take(calls, place, NO_PROGRESS)).backup.timestamp >= began_ms


async def test_restore_picks_the_newest_backup_before_a_time(
    node: Node, calls: BackupCalls, place: Folder
) -> None:
    first = (await create.take(calls, place, NO_PROGRESS)).backup
    await node.append("orders", "new")
    second = (await create.take(calls, place, NO_PROGRESS)).backup
    owner = first.cluster_id
    assert newest_backup(place, owner) == second
    assert backups_around(place, owner, RestorePoint(second.timestamp)) == (second, None)
    assert backups_around(place, owner, RestorePoint(second.timestamp - 1)) == (first, second)
    assert backups_around(place, owner, RestorePoint(stream="orders", offset=12)) == (first, second)
    for moment in (RestorePoint(first.timestamp - 1), RestorePoint(stream="orders", offset=11)):
        with pytest.raises(BadBackup, match="no backup from before"):
            backups_around(place, owner, moment)
    with pytest.raises(BadBackup, match="has the record orders:13"):
        backups_around(place, owner, RestorePoint(stream="orders", offset=13))


async def test_a_backup_gives_up_without_a_leader(
    cluster: list[Node], place: Folder, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The remaining node still considers itself the leader when the command starts."""
    monkeypatch.setattr(create, "LEADERLESS_S", 0.3)
    monkeypatch.setattr(create, "LOOK_S", 0.05)
    for node in cluster[1:]:
        await node.replica.stop()
        node.context.replica = None
    async with asyncio.timeout(60):
        done = await cute_here(
            "backup", "create", place.url, CUTE_SERVER=cluster[0].config.http_url
        )
    assert done.code == 1
    assert "no leader, and a backup needs one" in done.stderr
    assert "copy its data folder" in done.stderr


async def test_backup_names_the_node_that_served_it(
    cluster: list[Node], place: Folder, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The preferred node is unavailable, so the result must name its replacement."""
    _, serving, stopped = cluster
    urls = [stopped.config.http_url, serving.config.http_url]
    monkeypatch.setattr(create, "preferred_nodes", lambda *_: urls)
    await stopped.replica.stop()
    stopped.context.replica = None
    words = "backup", "create", place.url, "--server", serving.config.http_url
    assert json.loads((await cute_here(*words, "--json")).stdout)["node"] == serving.config.id
    piped = await cute_here(*words)
    assert (piped.stdout.decode().endswith(f" s to {place.url}\n"), piped.stderr) == (True, "")


async def test_backup_warns_if_it_passes_over_the_given_learner(
    cluster: list[Node], place: Folder, monkeypatch: pytest.MonkeyPatch
) -> None:
    _, voter, learner = (node.config for node in cluster)
    async with AsyncClient(learner.http_url) as client:
        await client.add_member(learner.id, "{}:{}".format(*learner.raft), role="learner")

        async def is_learner() -> bool:
            return any(node.role == "learner" for node in (await client.cluster()).nodes)

        await until(is_learner)
    monkeypatch.setattr(create, "BEHIND_MS", 0)
    for given in (voter, learner):
        done = await cute_here("backup", "create", place.url, "--server", given.http_url)
        assert done.code == 0, done.stderr
        assert (f"learner {given.id} is behind" in done.stderr) == (given is learner)


async def test_too_short_a_retention_error_names_the_minimum(place: Folder) -> None:
    done = await cute_here("backup", "create", place.url, "--keep", "1h")
    assert (done.code, "1h is too short, the minimum is 1d" in done.stderr) == (2, True)


async def test_concurrent_copies_keep_to_the_buffer_budget(
    calls: BackupCalls, place: Folder, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(create, "PIECE_BYTES", 10_000)  # it ends within a segment's second batch
    monkeypatch.setattr(create, "BUFFER_BYTES", 25_000)
    copy_segment = create._BackupRun._copy_segment
    running = [0]

    async def counted(*arguments: Any) -> list[str]:
        running.append(running[-1] + 1)
        names = await copy_segment(*arguments)
        running.append(running[-1] - 1)
        return names

    monkeypatch.setattr(create._BackupRun, "_copy_segment", counted)
    await create.take(calls, place, NO_PROGRESS)
    assert max(running) == 2
    assert checked(place) == []
