"""Backups and the archive at a location that damages, loses or refuses files."""

from __future__ import annotations

import asyncio
import re
import shutil
import time
from collections import Counter
from contextlib import suppress
from dataclasses import replace
from itertools import pairwise
from pathlib import Path

import pytest

from cute_logger.commands.backup import archiver, catalog, reuse
from cute_logger.commands.backup.location import Folder, UnreachableLocation, UnreadableFile
from cute_logger.commands.health.diagnosis import diagnose, notes
from cute_logger.commands.health.survey import Survey
from support.command import cute_here
from support.data_folders import flip
from support.waiting import until

from .test_archive import Site, open_site, site  # noqa: F401

pytestmark = pytest.mark.slow

# ruff: noqa: F811

ORDERS = 12


@pytest.fixture
async def filled(site: Site) -> Site:
    """A site with a stream of several segments, and one backup."""
    await site.client.create_stream("orders", {"segment.bytes": "16KiB"})
    for number in range(ORDERS):
        await site.client.produce("orders", f"{number:04d}" * 2000)
    await site.cute("create")
    return site


def segment_files(site: Site) -> list[Path]:
    return sorted(site.path.glob("*/segments/0000000001/*"))


def name_of(site: Site, path: Path) -> str:
    return str(path.relative_to(site.path))


def without_rotation(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make backups almost never read back a given old file, as in a very large location."""
    monkeypatch.setattr(reuse, "READ_BACK_BYTES", 0)
    monkeypatch.setattr(reuse, "ROTATION_MAX", 1 << 30)


def refuse(*_: object) -> None:
    raise UnreachableLocation("access denied")


@pytest.mark.parametrize("harm", ["flip", "cut", "remove"])
async def test_next_backup_repairs_a_piece_for_earlier_backups_too(filled: Site, harm) -> None:
    path = segment_files(filled)[2]
    if harm == "flip":
        flip(path, 500)
    elif harm == "cut":
        path.write_bytes(path.read_bytes()[:-1])
    else:
        path.unlink()
    assert "1 stored piece" in await filled.cute("create")
    assert await filled.cute("verify", "--json") == {"sound": 2, "damages": []}
    assert await filled.count() == ORDERS
    assert "warning" not in await filled.cute("create")


@pytest.mark.parametrize("reader", ["restore", "verify", "verify without the right to write"])
async def test_damage_that_a_reader_found_makes_the_next_backup_check_every_piece(
    filled: Site, monkeypatch: pytest.MonkeyPatch, reader: str
) -> None:
    without_rotation(monkeypatch)
    for path in segment_files(filled)[1:4]:
        flip(path, 500)
    if reader == "restore":
        await filled.restore(code=1)
    elif reader == "verify":
        assert (await cute_here("backup", "verify", str(filled.path))).code == 1
    else:
        with monkeypatch.context() as read_only:
            read_only.setattr(Folder, "write", refuse)
            await filled.cute("verify", code=1)
    assert "3 stored pieces" in await filled.cute("create")
    assert await filled.count() == ORDERS


async def test_marked_piece_that_only_an_earlier_backup_needs_is_repaired(filled: Site) -> None:
    await filled.client.produce("notes", "small", create=True)
    await filled.cute("create")
    small = max(filled.path.glob("*/segments/*/*"))
    await filled.client.produce("notes", "sent again together with this one")
    await filled.cute("create")
    assert (
        name_of(filled, small)
        not in catalog.load_manifest(filled.location, filled.archive().backups[-1].name).pieces
    )
    flip(small, 50)
    await filled.cute("verify", code=1)
    await filled.cute("create")
    await filled.cute("verify")


async def test_consecutive_backups_read_back_every_piece_once(
    filled: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reuse, "READ_BACK_BYTES", 0)
    monkeypatch.setattr(reuse, "ROTATION_MAX", 4)
    read, reads = Folder.read, Counter[str]()
    monkeypatch.setattr(Folder, "read", lambda self, name: reads.update([name]) or read(self, name))
    for _ in range(4):
        await filled.cute("create")
    assert [reads[name_of(filled, path)] for path in segment_files(filled)] == [1] * (ORDERS // 2)


async def test_piece_that_cannot_be_read_or_replaced_gets_a_new_name(
    filled: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    frozen, read, write = name_of(filled, segment_files(filled)[1]), Folder.read, Folder.write

    def read_unless_frozen(self: Folder, name: str) -> bytes:
        if name == frozen:
            raise UnreadableFile("not valid for the object's storage class")
        return read(self, name)

    monkeypatch.setattr(Folder, "read", read_unless_frozen)
    monkeypatch.setattr(
        Folder,
        "write",
        lambda self, name, data: (refuse if name == frozen else write)(self, name, data),
    )
    assert "cannot be read: not valid for" in await filled.cute("verify", code=1)
    assert frozen in await filled.cute("create")
    assert await filled.count() == ORDERS
    assert "warning" not in await filled.cute("create")
    assert await filled.count() == ORDERS


async def test_leftover_of_an_interrupted_write_is_not_reused(filled: Site) -> None:
    shutil.rmtree(filled.path / "backups")
    for path in segment_files(filled):
        path.rename(f"{path}.77.partial")
    await filled.cute("create")
    assert await filled.count() == ORDERS


async def test_commands_report_an_emptied_location(filled: Site) -> None:
    older = catalog.manifest_names(filled.location)
    await filled.cute("create")
    (newest,) = set(catalog.manifest_names(filled.location)) - {*older}
    filled.location.remove(newest)
    assert "last backup is missing" in await filled.cute("verify", code=1)
    shutil.rmtree(filled.path)
    assert "check that the location is mounted" in await filled.cute("create")
    assert await filled.count() == ORDERS


async def test_verify_only_warns_if_another_machine_has_a_folder_of_that_name(filled: Site) -> None:
    filled.path.rename(filled.folder / "ours")
    await filled.cute("create")
    shutil.rmtree(filled.path)
    (filled.folder / "ours").rename(filled.path)
    assert "another machine" in await filled.cute("verify")


@pytest.mark.parametrize("lost", ["", "backups", "archive", "*/segments", "*/checkpoints"])
async def test_running_archiver_reports_lost_files_and_takes_a_backup(
    filled: Site, monkeypatch: pytest.MonkeyPatch, lost: str
) -> None:
    monkeypatch.setattr(archiver, "EXPIRY_S" if "*" in lost else "CHECK_S", 0.02)
    async with filled.following():
        await filled.produce("a")
        before = catalog.manifest_names(filled.location)
        (folder,) = filled.path.glob(lost) if lost else [filled.path]
        folder.rename(filled.folder / "unmounted")
        async with asyncio.timeout(60):
            while (await filled.client.cluster()).archive_gap_at is None:
                await asyncio.sleep(0.02)
        await until(lambda: bool(set(catalog.manifest_names(filled.location)) - {*before}))
        await filled.produce("b")
    assert await filled.count() == ORDERS + 2


async def test_archiver_takes_a_backup_after_a_reader_found_a_piece_damaged(
    filled: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(archiver, "EXPIRY_S", 0.02)
    async with filled.following():
        await filled.produce("a", "b")
        flip(filled.path / filled.archive().pieces[0].name, 40)
        await filled.cute("verify", code=1)
        await until(lambda: len(filled.archive().backups) == 2)
    assert await filled.count() == ORDERS + 2


@pytest.mark.parametrize("harm", ["flip", "remove"])
async def test_verify_says_how_to_give_up_a_damaged_part_of_the_archive(filled: Site, harm) -> None:
    async with filled.following():
        await filled.produce(*"abc")
        await filled.cute("create")
        await filled.produce("d")
    lost = filled.archive().pieces[1]
    flip(filled.path / lost.name, 40) if harm == "flip" else filled.location.remove(lost.name)
    said = await filled.cute("verify", code=1)
    first, last = map(
        int, re.search(r"pieces whose entries lie within (\d+) to (\d+)", said).groups()
    )
    for file in filled.archive().pieces:
        if first <= file.first and file.last <= last:
            filled.location.remove(file.name)
    assert (await filled.cute("verify", "--json"))["sound"] == 2
    assert await filled.count() == ORDERS + 4


async def test_archiver_takes_its_backups_although_deletions_are_refused(
    filled: Site, monkeypatch: pytest.MonkeyPatch, capsys
) -> None:
    refusals = []
    monkeypatch.setattr(Folder, "remove", lambda *_: refusals.append(time.monotonic()) or refuse())
    async with filled.following(keep_s=0.2):
        await until(lambda: bool(refusals))
        count = len(filled.archive().backups)
        await until(lambda: len(filled.archive().backups) >= count + 2)
    assert min(b - a for a, b in pairwise(refusals)) >= 0.1
    assert capsys.readouterr().err.count("removing old pieces failed") == 1
    await filled.cute("create", "--keep=forever")
    assert await filled.count() == ORDERS


async def test_repeated_failures_of_the_archiver_back_off(monkeypatch: pytest.MonkeyPatch) -> None:
    pauses, outcomes = [], iter([refuse] * 6 + [tuple, refuse])

    async def step() -> None:
        next(outcomes, stop)()

    def stop() -> None:
        raise archiver.Diverged("the end")

    async def pause(seconds: float) -> None:
        pauses.append(seconds)

    monkeypatch.setattr(archiver.asyncio, "sleep", pause)
    with pytest.raises(archiver.Diverged):
        await archiver._run_forever(step, "archiving", 8, lambda _: None)
    assert pauses == [1, 2, 4, 8, 8, 8, 1]


async def test_pruning_removes_the_folder_of_a_deleted_stream(
    filled: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    await filled.client.delete_stream("orders")
    await filled.cute("create")
    later_ms = time.time() * 1000 + 3 * 86_400_000
    monkeypatch.setattr(time, "time", lambda: later_ms / 1000)
    catalog.prune(filled.location, [filled.archive().cluster_id], 86_400_000, later_ms)
    assert [each.name for each in filled.path.glob("*/segments/*")] == ["0000000002"]


async def test_doctor_says_when_the_backups_were_last_proven_restorable(filled: Site) -> None:
    async def codes(**changes: int) -> tuple[list[str], list[str]]:
        survey = Survey({"url": replace(await filled.client.cluster(), **changes)}, {})
        return tuple(
            [each.code for each in found if each.runbook == "backups"]
            for found in (diagnose(survey), notes(survey))
        )

    assert await codes() == ([], ["never_verified"])
    await filled.cute("verify")
    assert await codes() == ([], ["verified"])
    assert await codes(verified_at=1) == (["verification_old"], [])
    flip(segment_files(filled)[0], 500)
    await filled.cute("verify", code=1)
    assert await codes() == (["backup_damaged"], [])
    await filled.cute("create")
    await filled.cute("verify")
    assert await codes() == ([], ["verified"])


async def test_verification_is_recorded_only_by_the_backups_own_cluster(filled: Site) -> None:
    await filled.cute("verify")
    await filled.cute("create")
    async with filled.restored() as new:
        assert "has no backup there" in await new.cute("verify")
        assert (await new.client.cluster()).verified_at is None
        stopped = new.node.config.http_url
    done = await cute_here("backup", "verify", str(filled.path), CUTE_SERVER=stopped)
    assert (done.code, "not recorded in the cluster" in done.stderr) == (0, True)


def refuse_reads(monkeypatch: pytest.MonkeyPatch, prefix: str) -> list[str]:
    """Act as a bucket that lists these files, but denies GET and HEAD. Return the refusals."""
    read, exists, refused = Folder.read, Folder.exists, []

    def read_others(self: Folder, name: str) -> bytes:
        if name.startswith(prefix):
            refused.append(name)
            raise UnreadableFile("access denied")
        return read(self, name)

    monkeypatch.setattr(Folder, "read", read_others)
    monkeypatch.setattr(Folder, "exists", lambda s, n: not n.startswith(prefix) and exists(s, n))
    return refused


async def test_commands_report_an_unreadable_newest_manifest(
    filled: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    await filled.cute("create")
    refuse_reads(monkeypatch, newest := catalog.manifest_names(filled.location)[-1])
    assert f"{newest} cannot be read" in await filled.cute("verify", code=1)
    assert f"{newest} cannot be read" in await filled.cute("create")
    assert await filled.count() == ORDERS


async def test_only_a_refused_deletion_advises_to_keep_all_backups(
    filled: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    await filled.cute("create")
    with monkeypatch.context() as patch:
        patch.setattr(Folder, "remove_empty_folders", refuse)
        assert "--keep forever" in await filled.cute("create", "--keep=30d", code=1)
    refuse_reads(monkeypatch, catalog.manifest_names(filled.location)[0])
    output = await filled.cute("create", "--keep=30d", code=1)
    assert "could not be removed" in output
    assert "--keep forever" not in output


async def test_restore_warns_if_the_newest_manifest_is_lost(filled: Site) -> None:
    await filled.client.produce("orders", "only in the second backup")
    await filled.cute("create")
    filled.location.remove(catalog.manifest_names(filled.location)[-1])
    assert "a later backup has lost its manifest" in await filled.restore()
    await filled.cute("create")
    assert "warning" not in await filled.restore()


async def test_restored_cluster_does_not_miss_its_predecessors_backups(filled: Site) -> None:
    await filled.cute("create")
    filled.location.remove(catalog.manifest_names(filled.location)[0])  # as pruning does
    async with filled.restored() as new:
        await new.cute("verify")
        assert "warning" not in await new.cute("create")


async def test_archiver_repairs_a_backup_that_a_reader_found_damaged(
    filled: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(archiver, "EXPIRY_S", 0.02)
    flip(segment_files(filled)[1], 500)
    await filled.cute("verify", code=1)
    async with filled.following():
        await until(lambda: len(filled.archive().backups) == 2)
    assert await filled.count() == ORDERS


async def test_archiver_backs_off_while_the_location_refuses_reads(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(archiver, "RETRY_S_MAX", 0.01)
    resume, attempts = archiver.Archiver._find_resume_piece, []

    async def count(self: archiver.Archiver, cluster_id: str):
        attempts.append(len(site.archive().backups))
        if len(attempts) == 12:
            denied.undo()
        return await resume(self, cluster_id)

    monkeypatch.setattr(archiver.Archiver, "_find_resume_piece", count)
    with monkeypatch.context() as denied:
        refuse_reads(denied, "")
        async with site.following():
            await site.produce("a")
    assert attempts[-1] < 9
    assert await site.count() == 1


async def test_archiver_does_not_try_every_piece_of_an_unreadable_archive(
    filled: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with filled.following():
        await filled.produce(*"abcdefghijkl")
    oldest = filled.archive().pieces[0].name
    refused = refuse_reads(monkeypatch, "archive/")
    piece = archiver._piece_after_archive(filled.archive(), print)
    assert piece.last == filled.archive().backups[-1].raft_index
    assert oldest not in refused


@pytest.mark.parametrize("part", ["manifest", "checkpoint"])
async def test_pruning_keeps_the_backup_before_a_damaged_oldest_one(filled: Site, part) -> None:
    for _ in range(2):
        await filled.cute("create")
    files = filled.archive().backups
    checkpoint = catalog.load_manifest(filled.location, files[1].name).checkpoint
    flip(filled.path / (checkpoint if part == "checkpoint" else files[1].name), 20)
    with suppress(catalog.BadBackup):
        catalog.prune(filled.location, [filled.archive().cluster_id], 0, files[1].timestamp + 1)
    assert filled.archive().backups == files
