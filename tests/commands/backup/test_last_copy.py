"""`--keep` with a damaged base, backups that were never recorded, and refusing locations."""

from __future__ import annotations

import errno
from collections.abc import Callable

import pytest

from cute_logger.client.api.backups import BackupCalls
from cute_logger.commands.backup import archiver, catalog, create
from cute_logger.commands.backup.location import Folder
from cute_logger.commands.backup.progress import NO_PROGRESS
from cute_logger.storage.errors import StorageError
from support.backups import newest_backup
from support.data_folders import flip

from .test_archive import SHORT_LOG, Site, open_site, site  # noqa: F401
from .test_histories import append, roll_back, save_disk
from .test_location_faults import refuse_reads

pytestmark = pytest.mark.slow

# ruff: noqa: F811


async def test_keep_removes_nothing_before_a_damaged_base(site: Site) -> None:
    async with site.following():
        await site.produce("a", "b")
        await site.cute("create")
        await site.produce("c")
    archive, warnings = site.archive(), []
    now_ms = archive.backups[-1].timestamp + 1

    def remove() -> tuple[bool, int]:
        pieces = site.archive().expire(now_ms, warnings.append)
        removed = catalog.prune(site.location, [archive.cluster_id], 0, now_ms, warnings.append)
        return pieces > 0, len(removed)

    piece = site.path / newest_backup(site.location, archive.cluster_id).pieces[-1]
    data = piece.read_bytes()
    for harm in (lambda: flip(piece, 20), piece.unlink):
        harm()
        assert remove() == (False, 0)
        assert await site.count() == 3
    assert [piece.name in each for each in warnings] == [True] * 4
    site.location.write(str(piece.relative_to(site.path)), data)
    assert remove() == (True, 1)
    assert await site.count() == 3


@pytest.mark.parametrize("since", ["nothing", "rollback", "rollback and a commit"])
async def test_unrecorded_backup_that_added_only_an_offset(open_site: Callable, since: str) -> None:
    site = await open_site(**SHORT_LOG)
    await site.client.produce("orders", ["a", "b"], create=True)
    await site.client.commit_offset("billing", "orders", 1)
    await site.cute("create")
    await save_disk(site)
    await site.client.commit_offset("new" if since == "rollback" else "billing", "orders", 2)
    await create.take(BackupCalls(site.client), site.location, NO_PROGRESS)
    if since != "nothing":
        await roll_back(site)
    async with site.client:
        if since != "rollback":
            await site.client.commit_offset("billing" if since == "nothing" else "g", "orders", 0)
        await append(site, "second", 6)
        await site.drop_log()
        assert ("rollback" in await site.cute("create")) == (since != "nothing")


@pytest.mark.parametrize("since", ["append", "trim", "delete", "rollback", "undone deletion"])
async def test_unrecorded_backup_whose_entry_has_left_the_log(
    open_site: Callable, since: str
) -> None:
    site = await open_site(**SHORT_LOG)
    await site.client.create_stream("orders", {"segment.bytes": "16KiB"})
    await site.cute("create")
    is_rollback = since in ("rollback", "undone deletion")
    if is_rollback:
        await save_disk(site)
    await append(site, "first", 3)
    if since == "undone deletion":
        await site.client.delete_stream("orders")
    await create.take(BackupCalls(site.client), site.location, NO_PROGRESS)
    if is_rollback:
        await roll_back(site)
    async with site.client:
        await append(site, "second", 6)
        if since == "trim":
            await site.client.trim("orders", 8)
        elif since == "delete":
            await site.client.delete_stream("orders")
        await site.drop_log()
        await site.cute("verify", code=is_rollback)
        assert ("rollback" in await site.cute("create")) == is_rollback


@pytest.mark.parametrize("refused", ["reads", "writes"])
@pytest.mark.parametrize("step", ["_copy_entries", "_audit_if_due"])
async def test_archiver_does_not_list_again_at_once_after_a_refusal(
    site: Site, monkeypatch: pytest.MonkeyPatch, refused: str, step: str
) -> None:
    def fail(*_: object) -> None:
        raise OSError(errno.EROFS, "Read-only file system")

    calls = BackupCalls(site.client)
    running = archiver.Archiver(calls, calls, site.location, every_s=0.01, keep_s=1e6, say=print)
    if step == "_audit_if_due":
        running._piece = await running._find_resume_piece(site.archive().cluster_id)
        site.location.remove(site.archive().backups[0].name)
    monkeypatch.setattr(archiver, "RETRY_S", 1000)
    if refused == "reads":
        refuse_reads(monkeypatch, "")
    else:
        monkeypatch.setattr(Folder, "write", fail)
    for _ in range(2):
        with pytest.raises((StorageError, OSError), match=r"denied|Read-only"):
            await getattr(running, step)()
        monkeypatch.setattr(Folder, "files", lambda *_: pytest.fail("it listed again"))
