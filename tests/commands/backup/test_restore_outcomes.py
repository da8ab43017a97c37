"""A restore returns what was requested or reports what is missing: trims,
patterns, damage, expiry."""

from __future__ import annotations

import errno
import re
import tempfile
from collections.abc import Callable
from typing import Any

import pytest
from data_folders import busy

from cute_logger.client import Record
from cute_logger.commands.backup import catalog, deletion_search, restoring, stream_planning
from cute_logger.replication.state.commands import AppendBatch, DeleteStream
from cute_logger.replication.state.idempotency_keys import body_digest
from cute_logger.storage.batches.record import Record as Unpacked
from cute_logger.storage.batches.record import encode_records
from cute_logger.storage.filesystem import OS_FILES
from support.data_folders import flip
from support.extent import beyond_sample, sampled
from support.waiting import until

from .test_archive import Site, add_entry, moment, open_site, values_of  # noqa: F401
from .test_histories import roll_back, save_disk

pytestmark = pytest.mark.slow


@pytest.fixture
async def site(open_site: Callable, monkeypatch: pytest.MonkeyPatch) -> Site:  # noqa: F811
    monkeypatch.setattr(stream_planning, "ARCHIVE_WAIT_S", 0)
    site = await open_site(retention_period=100, compaction_period=100)
    await site.node.until(lambda: site.node.replica._engine.machine.feature_level >= 6)
    return site


async def until_start(site: Site, stream: str, offset: int) -> None:
    await until(lambda: site.node.replica._engine.machine.streams[stream].oldest_offset >= offset)


async def names(site: Site) -> list[str]:
    return sorted(each.name for each in await site.client.streams() if each.name[0] != "_")


def advice_in(printed: str) -> list[str]:
    """Return the options that a message recommends."""
    return re.search(r"(--no-archive )?--until(-index)? \d[\w.]*", printed)[0].split()


# ---- trims


@pytest.mark.parametrize("backup_after", [1, *map(beyond_sample, (None, 0, 2))])
async def test_trims_of_all_partitions_are_undone(site: Site, backup_after: int | None) -> None:
    async with site.following():
        await site.client.create_stream("pay", partitions=3)
        for number, name in enumerate(("pay@0", "pay@1", "pay@2")):
            await site.client.produce(name, [*"abc"])
            await site.client.commit_offset("billing", name, 1)
            await site.client.trim(name, 2)
            await site.client.produce(name, [*"de"])
            await site.client.commit_offset("billing", name, 4)
            await site.client.trim(name, 4)
            if number == backup_after:
                await site.cute("create")
    assert "warning" not in await site.cute("restore-stream", "pay", "--as=back")
    for name in ("back@0", "back@1", "back@2"):
        assert await values_of(site, name) == [*"abcd"]
        assert await site.client.committed_offset("billing", name) == 1
    assert "nothing was changed" in await site.cute("restore-stream", "pay", "--as=back")


@pytest.mark.parametrize("has_backup", [False, True])
@pytest.mark.parametrize(
    "limit", sampled(["retention.ms", "retention.records", "retention.bytes"], ["retention.ms"])
)
async def test_copy_of_trimmed_records_does_not_get_the_limit_that_removed_them(
    site: Site, limit: str, has_backup: bool
) -> None:
    """The stream is first trimmed by mistake."""
    async with site.following():
        await site.client.create_stream("orders", {"segment.ms": 0})
        await site.produce(*"abcd")
        await site.client.trim("orders", 1)
        if has_backup:
            await site.cute("create")
        await site.client.alter_stream("orders", {limit: 1, "delete.idle.ms": "1h"})
        await until_start(site, "orders", 4 if limit == "retention.ms" else 3)
        start = (await site.client.alter_stream("orders", {limit: -1})).log_start_offset
    done = await site.cute("restore-stream", "orders", "--as=back", "--json")
    assert done["reset_settings"] == [limit, "delete.idle.ms"]
    assert (await site.client.stream("back")).config[limit] == -1
    assert await values_of(site, "back") == [*"abcd"][:start]


async def test_routine_retention_before_the_last_backup_is_named_but_not_undone(site: Site) -> None:
    await site.client.create_stream("orders", {"segment.ms": 0, "retention.records": 1})
    async with site.following():
        await site.produce(*"ab")
        await until_start(site, "orders", 1)
        await site.cute("create")
        await site.produce("c")
        await site.client.trim("orders", 3)
    printed = await site.cute("restore-stream", "orders", "--as=back")
    assert await values_of(site, "back") == [*"bc"]
    await site.cute("restore-stream", "orders", "--as=earlier", *advice_in(printed))
    assert await values_of(site, "earlier") == [*"ab"]


@pytest.mark.parametrize("option", [[], ["--no-archive"]], ids=str)
async def test_trimmed_records_that_were_not_saved_are_named(site: Site, option) -> None:
    async with site.following():
        await site.produce(*"ab")
        await site.cute("create")
    await site.client.produce("orders", [*"cd"])
    await site.client.trim("orders", 3)
    printed = await site.cute("restore-stream", "orders", "--as=back", *option)
    assert "warning: offsets 2 to 2 of orders are missing" in printed
    assert await values_of(site, "back") == [*"ab"]


async def test_backups_alone_name_the_trims_that_they_do_not_undo(site: Site) -> None:
    await site.client.produce("orders", [*"abc"], create=True)
    for offset in (1, 2):
        await site.cute("create")
        await site.client.trim("orders", offset)
    printed = await site.cute("restore-stream", "orders", "--as=back")
    await site.cute("restore-stream", "orders", "--as=all", *advice_in(printed))
    assert [await values_of(site, name) for name in ("back", "all")] == [["b"], [*"abc"]]


async def test_stream_that_was_emptied_and_then_deleted_names_the_time_of_its_records(
    site: Site,
) -> None:
    async with site.following():
        await site.produce(*"ab")
        await moment()
        await site.client.trim("orders", 2)
        await site.client.delete_stream("orders")
    printed = await site.cute("restore-stream", "orders", "--as=empty")
    await site.cute("restore-stream", "orders", *advice_in(printed))
    assert await values_of(site, "orders") == [*"ab"]


# ---- an earlier state


@pytest.mark.parametrize("option", [[], ["--no-archive"]], ids=str)
async def test_existing_stream_is_copied_as_it_was(site: Site, option) -> None:
    """An older stream had the same name, and compaction has removed the correct values."""
    async with site.following():
        await site.client.produce("prices", "older", create=True)
        await site.cute("create")
        await site.client.delete_stream("prices")
        await site.client.create_stream("prices", busy.COMPACTED | {"max.compaction.lag.ms": 1})
        await site.client.produce("prices", [Record("good", key) for key in "abc"])
        before = f"--until={(await site.cute('create', '--json'))['time']}"
        await moment()
        await site.client.produce("prices", [Record("bad", key) for key in "ac"])
        await until_start(site, "prices", 1)
    assert "--as NAME" in await site.cute("restore-stream", "prices", before, *option, code=2)
    assert "warning" not in await site.cute("restore-stream", "prices", before, "--as=x", *option)
    assert await values_of(site, "x") == ["good"] * 3


@pytest.mark.parametrize("option", [[], ["--no-archive"]], ids=str)
async def test_older_stream_of_that_name_is_not_taken_for_the_state_at_a_time(
    site: Site, option
) -> None:
    async with site.following():
        await site.produce("older")
        await site.cute("create")
        await site.client.delete_stream("orders")
        await site.cute("create")
        between = f"--until={await moment()}"
        await site.produce("newer")
    assert "warning" in await site.cute("restore-stream", "orders", between, "--as=x", *option)


async def test_backup_warns_only_if_it_lacks_records(site: Site) -> None:
    for name in ("idle", "busy"):
        await site.client.produce(name, "a", create=True)
    await site.cute("create")
    await site.client.produce("busy", "b")
    for name in ("idle", "busy"):
        await site.client.delete_stream(name)
        assert ("may be missing" in await site.cute("restore-stream", name)) == (name == "busy")


async def test_copy_of_an_immutable_stream_can_be_deleted(site: Site) -> None:
    await site.client.create_stream("ledger", {"immutable": True})
    await site.cute("create")
    await site.cute("restore-stream", "ledger", f"--until={await moment()}", "--as=copy")
    await site.client.delete_stream("copy")


async def test_append_in_the_entry_of_the_deletion_is_restored(site: Site) -> None:
    async with site.following():
        await site.produce("a")
    await site.client.delete_stream("orders")
    body, now = encode_records([Unpacked(b"b")]), int(await moment())
    append = AppendBatch("orders", body, 1, 1, now, None, None, None, None, body_digest(body))
    add_entry(site, append, DeleteStream("orders", now))
    await site.cute("restore-stream", "orders")
    assert await values_of(site, "orders") == [*"ab"]


async def test_one_partition_is_restored_by_its_name(site: Site) -> None:
    async with site.following():
        await site.client.create_stream("orders", partitions=2)
        await site.client.produce("orders@1", [*"ab"])
        await site.client.trim("orders@1", 1)
        await site.archived()
        await site.cute("restore-stream", "orders@1", "--as=trimmed")
        await site.client.delete_stream("orders")
    await site.cute("restore-stream", "orders@1", "--as=deleted")
    assert [await values_of(site, name) for name in ("trimmed", "deleted")] == [["a"], ["b"]]
    assert "kept orders@1: 1 record" in await site.restore("--until-deleted=orders@1")


async def test_first_partition_is_restored_by_its_name(site: Site) -> None:
    async with site.following():
        await site.client.create_stream("orders", partitions=2)
        await site.client.produce("orders@0", "a")
        await site.client.produce("orders@1", "b")
        await site.client.delete_stream("orders")
    with pytest.raises(AssertionError, match="use --as NAME"):
        await site.cute("restore-stream", "orders@0")
    await site.cute("restore-stream", "orders@0", "--as=first")
    assert [each.name for each in await site.client.streams("first,orders")] == ["first"]
    assert await values_of(site, "first") == ["a"]
    assert "kept orders@0: 1 record" in await site.restore("--until-deleted=orders@0")


# ---- settings that remove what is restored


@pytest.mark.parametrize(
    ("config", "target", "kept"),
    [
        ({"retention.ms": 30_000}, "orders", False),
        ({"retention.ms": 600_000}, "orders", True),
        ({"retention.ms": 600_000}, "copy", False),
        ({"delete.idle.ms": 30_000}, "orders", False),
        ({"retention.records": 1}, "orders", True),
        ({"retention.records": 1}, "copy", False),
        ({"retention.records": 2}, "copy", True),
    ],
    ids=str,
)
async def test_limits_that_would_remove_the_restored_records_are_reset(
    site: Site, config: dict[str, int], target: str, kept: bool
) -> None:
    await site.client.create_stream("orders", config)
    await site.client.produce("orders", [*"ab"])
    await site.cute("create")
    await site.client.delete_stream("orders")
    printed = await site.cute("restore-stream", "orders", f"--as={target}")
    ((key, value),) = config.items()
    assert (await site.client.stream(target)).config.get(key, -1) == (value if kept else -1)
    assert (f"{key}={value}" in printed) == (not kept or value == 1)


async def test_cluster_restore_names_the_streams_that_would_soon_be_lost(site: Site) -> None:
    for name, age in (("typo", "30s"), ("sound", "7d")):
        await site.client.create_stream(name, {"retention.ms": age})
        await site.client.produce(name, "a")
    await site.client.create_stream("idle", {"delete.idle.ms": "30s"})
    await site.cute("create")
    printed = await site.restore()
    assert "warning: retention removes most records of typo within" in printed
    assert "warning: delete.idle.ms deletes idle within" in printed


# ---- patterns

CHATS = [f"chat-{number}" for number in range(6)]


async def delete_chats(site: Site, backup_after: int | None = None) -> None:
    """Delete an old chat on purpose, and later all chats by mistake."""
    await site.client.produce("chat-old", "a", create=True)
    await site.client.delete_stream("chat-old")
    for name in (*CHATS, "other"):
        await site.client.create_stream(name, partitions=2)
        await site.client.produce(f"{name}@1", [name, "b"])
        await site.client.commit_offset("bot", f"{name}@1", 1)
    await site.cute("create")
    for number, name in enumerate(CHATS):
        await site.client.delete_stream(name)
        if number == backup_after:
            await site.cute("create")


@pytest.mark.parametrize(
    ("backup_after", "option"), [beyond_sample(None, []), (2, []), (5, ["--no-archive"])]
)
async def test_deletion_by_pattern_is_undone_with_one_replay(
    site: Site, monkeypatch: pytest.MonkeyPatch, backup_after: int | None, option
) -> None:
    async with site.following():
        await delete_chats(site, backup_after)
    unpack, unpacked = restoring._restore_files, []
    monkeypatch.setattr(restoring, "_restore_files", lambda *a: unpacked.append(a) or unpack(*a))
    done = await site.cute("restore-stream", "chat-*", "--json", *option)
    assert [(each["stream"], each["records"]) for each in done["streams"]] == [
        (name, 2) for name in CHATS
    ]
    assert len(unpacked) == (not option)
    for name in CHATS:
        assert await values_of(site, f"{name}@1") == [name, "b"]
        assert await site.client.committed_offset("bot", f"{name}@1") == 1
    again = await site.cute("restore-stream", "chat-*", *option)
    assert again.count("nothing was changed") == len(CHATS)
    assert ("deleted earlier: chat-old" in again) == (not option)


async def test_each_stream_of_a_pattern_is_restored_up_to_its_own_deletion(site: Site) -> None:
    """One stream was recreated meanwhile, and one still exists."""
    async with site.following():
        for name in CHATS[:4]:
            await site.client.produce(name, "a", create=True)
        before = f"--until={await moment()}"
        for name in CHATS[:3]:
            await site.client.produce(name, "last")
            await site.client.delete_stream(name)
        await site.client.produce("chat-1", "new", create=True)
    assert "chat-1 already exists" in await site.cute("restore-stream", "chat-*", code=1)
    found = [await values_of(site, name) for name in CHATS[:4]]
    assert found == [["a", "last"], ["new"], ["a", "last"], ["a"]]
    assert "expected *" in await site.cute("restore-stream", "chat-*", "--as=x", code=2)
    await site.cute("restore-stream", "chat-1,chat-3", before, "--as=old.*")
    assert [await values_of(site, f"old.chat-{number}") for number in (1, 3)] == [["a"], ["a"]]
    for text, message in (("chat-*@1", "partitions"), ("chat-[12]*", "wildcard")):
        assert message in await site.cute("restore-stream", text, code=2)
    assert "no backup" in await site.cute("restore-stream", "none-*", code=1)


async def test_deletions_before_a_pause_are_named_with_their_time(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(deletion_search, "PAUSE_MS", 1)
    async with site.following():
        for name in CHATS[:2]:
            await site.client.produce(name, "a", create=True)
        for name in CHATS[:2]:
            await moment()
            await site.client.delete_stream(name)
    printed = await site.cute("restore-stream", "chat-*")
    assert await names(site) == ["chat-1"]
    await site.client.delete_stream("chat-1")
    await site.cute("restore-stream", "chat-*", *advice_in(printed))
    assert await names(site) == CHATS[:2]


@pytest.mark.parametrize("backup_after", [beyond_sample(None), 2])
async def test_cluster_is_restored_to_before_a_deletion_by_pattern(
    site: Site, backup_after: int | None
) -> None:
    async with site.following():
        await delete_chats(site, backup_after)

    async def chats(*options: str) -> list[str]:
        streams = (await site.restore("--json", *options))["streams"]
        return sorted(name for name in streams if re.fullmatch(r"chat-\w+", name))

    assert await chats("--until-deleted=chat-*") == CHATS
    assert await chats("--until-deleted=chat-4") == CHATS[4:]
    printed = await site.restore("--until-deleted=chat-4")
    assert "deleted earlier: chat-0, chat-1, chat-2, chat-3." in printed
    assert await chats(*advice_in(printed)) == CHATS
    assert "warning" not in await site.restore("--until-deleted=chat-0")


# ---- a damaged backup


def damage_newest(site: Site, part: str) -> None:
    earlier, newest = catalog.manifest_names(site.location)[-2:]
    old, new = (catalog.load_manifest(site.location, name) for name in (earlier, newest))
    stream = site.node.replica._engine.machine.streams["orders"].id
    (piece,) = (
        n for n in {*new.pieces} - {*old.pieces} if catalog.SegmentPiece.parse(n).stream == stream
    )
    flip(site.path / {"manifest": newest, "checkpoint": new.checkpoint, "piece": piece}[part], 40)


PARTS = ["manifest", "checkpoint", "piece"]


@pytest.mark.parametrize("part", sampled(PARTS, ["checkpoint", "piece"]))
async def test_archive_and_earlier_backup_replace_a_damaged_one(site: Site, part: str) -> None:
    await site.client.produce("orders", "a", create=True)
    async with site.following():
        await site.produce("b")
        await site.cute("create")
        damage_newest(site, part)
        index, time = (await site.produce("c")).index, await moment()
        await site.client.trim("orders", 1)
        await site.produce("d")
        await site.archived()
        assert await site.count() == 3
        assert "warning" in await site.cute("restore-stream", "orders", "--as=trimmed")
        await site.client.delete_stream("orders")
    for option in (f"--until={time}", f"--until-index={index}", "--until-deleted=orders"):
        assert await site.count(option) == 3
        assert (await site.restore(option)).count("replace it, without any loss") == 1
    assert await site.count("--until=orders:2") == 2
    assert "nothing is lost" in await site.restore("--no-archive", code=1)
    await site.cute("restore-stream", "orders", f"--until={time}", "--as=then")
    await site.cute("restore-stream", "ord*")
    found = [await values_of(site, name) for name in ("trimmed", "then", "orders")]
    assert found == [["a"], [*"abc"], [*"bcd"]]


@pytest.mark.parametrize("has_archive", [False, True], ids=["no archive", "archive ends before"])
@pytest.mark.parametrize("part", sampled(PARTS, ["manifest", "piece"]))
async def test_damaged_backup_without_a_substitute_fails_and_names_the_way_out(
    site: Site, part: str, has_archive: bool
) -> None:
    await site.client.produce("orders", "a", create=True)
    await site.cute("create")
    if has_archive:
        async with site.following():
            await site.produce("b")
    await site.client.produce("orders", "c")
    between = f"--until={await moment()}"
    await site.client.produce("orders", "d")
    await site.cute("create")
    damage_newest(site, part)
    await site.client.delete_stream("orders")
    for options in ([], ["--no-archive"], [between, "--no-archive"], [f"--until={await moment()}"]):
        advice = advice_in(await site.restore(*options, code=1))
        assert await site.count(*advice) == 1 + ("--no-archive" not in advice)
    advice = advice_in(await site.cute("restore-stream", "orders", "--as=first", code=1))
    await site.cute("restore-stream", "orders", *advice)
    assert await values_of(site, "orders") == [*"ab"][: 1 + has_archive]


async def test_damaged_old_backup_does_not_stop_the_restore_of_a_pattern(site: Site) -> None:
    async with site.following():
        await delete_chats(site)
    flip(site.path / catalog.manifest_names(site.location)[0], 40)
    assert "kept chat-0@1: 2 records" in await site.restore("--until-deleted=chat-*")
    assert "earlier deletions are unknown" in await site.cute("restore-stream", "chat-*")
    assert len(await names(site)) == 2 * len([*CHATS, "other"])


# ---- a rolled-back disk


@pytest.mark.parametrize("option", sampled(["", "--no-archive"], [""]))
async def test_discarded_history_is_restored_only_with_a_warning(site: Site, option: str) -> None:
    options, warning = option.split(), "before the cluster's disks were rolled back"
    await site.client.produce("orders", "shared", create=True)
    await save_disk(site)
    async with site.following():
        await site.produce(*["discarded"] * 5)
        await site.client.produce("brief", "a", create=True)
        before = f"--until={(await site.cute('create', '--json'))['time']}"
        await moment()
        await site.client.delete_stream("brief")
    await roll_back(site)
    async with site.client:
        assert warning in await site.cute("restore-stream", "brief", "--as=first", *options)
        await site.cute("create")
        async with site.following():
            await site.produce("kept")
            await site.cute("create")
            await site.client.delete_stream("orders")
        assert "warning" not in await site.cute("restore-stream", "orders", *options)
        assert warning in await site.cute("restore-stream", "orders", before, "--as=x", *options)
        assert warning in await site.cute("restore-stream", "brief", *options)
        found = [await values_of(site, name) for name in ("orders", "x", "brief")]
    assert found == [["shared", "kept"], ["shared", *["discarded"] * 5], ["a"]]
    assert warning in await site.restore(before, *options)
    assert await site.count(before, *options) == 6
    assert warning in await site.restore("--until-deleted=brief")
    assert "warning" not in await site.restore("--until-deleted=orders")


# ---- disk space


async def test_restores_check_for_space_before_they_unpack(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The backup is small; the records are in the archive."""
    async with site.following():
        await site.client.produce("orders", bytes(500_000), create=True)
        await site.client.delete_stream("orders")
    free_bytes, temporary = OS_FILES.free_bytes, site.folder / "tmp"
    temporary.mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(temporary))

    def fail(*_: Any) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as full:
        full.setattr(restoring, "_restore_files", fail)
        assert "set TMPDIR" in await site.cute("restore-stream", "orders", code=1)
        small = {"tmp": 400_000, "restored-1": 1}

        def free(_: Any, path: str) -> int:
            found = (size for name, size in small.items() if f"{site.folder}/{name}" in path)
            return next(found, None) or free_bytes(path)

        full.setattr(type(OS_FILES), "free_bytes", free)
        refusal = await site.cute("restore-stream", "orders", code=1)
        assert f"not enough disk space in {temporary}: the restore needs" in refusal
        assert "the restore needs" in await site.restore(code=1)
    assert (await names(site), [*temporary.iterdir()]) == ([], [])
