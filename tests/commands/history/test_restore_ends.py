"""`cute import --lost` finds where a restore ended, and what was written since or meanwhile."""

from __future__ import annotations

import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from cute_logger.client import AsyncClient
from cute_logger.commands.cli.transfer import lost_target
from cute_logger.node.config import NodeConfig
from cute_logger.replication.api import conditions

from ...node.conftest import leading, node_config
from .conftest import Site
from .test_compacted_restores import (
    COMPACTED,
    RECENT_MS,
    back_up,
    compact,
    import_lost,
    put,
    recreate_as_topic,
    restore_stream,
    restored,
    site,  # noqa: F401  # a fixture
    stored,
)

pytestmark = pytest.mark.slow
# ruff: noqa: F811


@asynccontextmanager
async def running(config: NodeConfig, folder: Path, token: str = "") -> AsyncIterator[Site]:
    async with leading(config), AsyncClient(config.http_url, token=token or None) as log:
        yield Site(log, config.http_url, folder / "history", {"CUTE_TOKEN": token} if token else {})


async def refusal(site: Site, *options: object, code: int = 1) -> str:
    """Return the error of an import, which must store nothing."""
    before = await stored(site)
    done = await site.cute("import", "logs", site.path, "--lost", *options, code=code)
    assert await stored(site) == before
    return done.stderr


async def lose_backdated_values(site: Site, first: str = "keep=x") -> None:
    """Replace the backup's values by ones with earlier timestamps. History gets only the latter."""
    await put(site, f"{first} a=old b=old", timestamp=RECENT_MS)
    await back_up(site)
    await put(site, "c=lost a=lost b=lost", timestamp=RECENT_MS - 1)
    await compact(site, f"{first} c=lost a=lost b=lost".strip())
    await site.copy()


async def check_only_newer_write_stays(site: Site) -> None:
    await site.copy("--new-generation")
    await put(site, "b=new", timestamp=RECENT_MS - 2)
    for repeated in (0, 2):
        totals = await import_lost(site)
        assert totals == {"stream": "logs", "count": 2, "repeated": repeated, "outdated": 1}
    assert await stored(site) == "keep=x a=old b=old b=new c=lost a=lost"


@pytest.mark.parametrize("what", ["cluster", "stream"])
async def test_timestamps_do_not_decide_what_was_restored(site: Site, what: str) -> None:
    await lose_backdated_values(site)
    if what == "cluster":
        async with restored(site) as new:
            await check_only_newer_write_stays(new)
    else:
        await restore_stream(site)
        await check_only_newer_write_stays(site)


async def test_copied_record_of_one_partition_shows_the_end_of_all(site: Site) -> None:
    await recreate_as_topic(site)
    await put(site, "keep=x", partition=1)
    await lose_backdated_values(site, first="")
    await restore_stream(site)
    await site.copy("--new-generation")
    await put(site, "b=new")
    await import_lost(site)
    assert await stored(site) == "a=old b=old b=new c=lost a=lost"


async def test_forced_recovery_has_an_end(tmp_path: Path) -> None:
    config = node_config(tmp_path, compaction_period=30)
    async with running(config, tmp_path) as site:
        await site.log.create_stream("logs", COMPACTED)
        await put(site, "keep=x a=old b=old", timestamp=RECENT_MS)
        cluster_id = (await site.log.cluster()).cluster_id
    shutil.copytree(config.data, tmp_path / "survivor")
    async with running(config, tmp_path) as site:
        await put(site, "c=lost a=lost b=lost", timestamp=RECENT_MS - 1)
        await compact(site, "keep=x c=lost a=lost b=lost")
        await site.copy()
    config = node_config(tmp_path, data=str(tmp_path / "survivor"))
    member = ("--id", "n1", "--cluster", f"n1=127.0.0.1:{config.raft[1]}")
    await site.cute("recover", "force", config.data, "--confirm", cluster_id, *member)
    async with running(config, tmp_path) as site:
        await check_only_newer_write_stays(site)


async def test_newer_write_at_an_offset_that_history_lacks_stays(site: Site) -> None:
    await back_up(site)
    await put(site, "a=1 a=2", timestamp=RECENT_MS)
    await compact(site, "a=2")
    await site.copy()
    async with restored(site) as new:
        await put(new, "a=new", timestamp=RECENT_MS - 1)
        await new.copy("--new-generation")
        assert (await import_lost(new))["outdated"] == 1
        assert await stored(new) == "a=new"


async def test_record_that_the_backup_has_replaced_is_not_lost(site: Site) -> None:
    await put(site, "a=1")
    await site.copy("--group=gone")
    await site.cute("group", "rm", "gone")
    await put(site, "a=2")
    await compact(site, "a=2")
    await back_up(site)
    async with restored(site) as new:
        assert (await new.copy("--new-generation"))["generation"] == 2
        assert await import_lost(new) == {"stream": "logs", "count": 0, "repeated": 0}
        assert await stored(new) == "a=2"


@pytest.mark.parametrize("backup", ["the same", "a later one"])
async def test_each_of_two_restores_has_its_own_end(site: Site, backup: str) -> None:
    await lose_backdated_values(site)
    folder = site.path.parent
    async with restored(site) as second:
        await second.copy("--new-generation")
        await put(second, "a=between", timestamp=RECENT_MS - 2)
        if backup == "a later one":
            shutil.rmtree(folder / "backups")
            await back_up(second)
        await put(second, "a=last", timestamp=RECENT_MS - 3)
        await compact(second, "keep=x b=old a=last")
        await second.copy()
    shutil.rmtree(folder / "restored")
    async with restored(site) as third:
        await third.copy("--new-generation")
        before = await stored(third)
        await import_lost(third, "--generation=1")
        first = "c=lost a=lost b=lost" if backup == "the same" else "c=lost b=lost"
        assert await stored(third) == f"{before} {first}"
        await import_lost(third)
        assert await stored(third) == f"{before} {first} a=last"


async def test_token_that_cannot_read_the_end_is_told_the_role_and_the_option(
    tmp_path: Path,
) -> None:
    root = tmp_path / "root"
    root.write_text("r" * 32)
    settings: dict[str, Any] = {"root_token_file": str(root), "compaction_period": 30}
    async with running(node_config(tmp_path, **settings), tmp_path, "r" * 32) as site:
        await site.log.create_stream("logs", COMPACTED)
        rights = "--role=write", "--streams=logs", "--groups="
        token = await site.cute("token", "create", "writer", *rights)
        await lose_backdated_values(site)
    config = node_config(tmp_path / "restored", **settings)
    member = ("--id", "n1", "--cluster", f"n1=127.0.0.1:{config.raft[1]}")
    await site.cute("backup", "restore", tmp_path / "backups", "--data", config.data, *member)
    async with running(config, tmp_path, "r" * 32) as site:
        await site.copy("--new-generation")
        site.variables["CUTE_TOKEN"] = token.stdout.decode().strip()
        told = await refusal(site)
        assert "the role admin" in told
        assert "--restored-end OFFSET" in told
        await import_lost(site, "--restored-end=3")
        assert await stored(site) == "keep=x a=old b=old c=lost a=lost b=lost"
        assert (await import_lost(site))["repeated"] == 3


async def test_restored_stream_without_a_copied_record_needs_its_end(site: Site) -> None:
    await lose_backdated_values(site, first="")
    await restore_stream(site)
    await site.copy("--new-generation")
    await put(site, "b=new")
    told = await refusal(site)
    assert "between the offsets 0 and 2" in told
    assert "admin" not in told
    await import_lost(site, "--restored-end=2")
    assert await stored(site) == "a=old b=old b=new c=lost a=lost"


async def test_write_between_two_restores_of_a_stream_is_not_taken_for_the_backups(
    site: Site,
) -> None:
    await put(site, "keep=x")
    await back_up(site)
    await put(site, "a=1 a=lost")
    await compact(site, "keep=x a=lost")
    await site.copy()
    await restore_stream(site)
    await put(site, "a=new")
    shutil.rmtree(site.path.parent / "backups")
    await back_up(site)
    await restore_stream(site)
    await site.copy("--new-generation")
    assert "--restored-end" in await refusal(site)
    assert (await import_lost(site, "--restored-end=logs@0=1"))["outdated"] == 1


async def test_recreated_stream_keeps_all_its_writes(site: Site) -> None:
    await put(site, "a=1 a=lost b=lost c=lost", timestamp=RECENT_MS)
    await compact(site, "a=lost b=lost c=lost")
    await site.copy()
    await site.log.delete_stream("logs")
    await site.log.create_stream("logs", COMPACTED)
    for pair in ("a=new", "b=new"):
        await put(site, pair, timestamp=RECENT_MS - 1)
    await site.copy("--new-generation")
    assert "created again, it is 0" in await refusal(site)
    await import_lost(site, "--restored-end=0")
    assert await stored(site) == "a=new b=new c=lost"


async def test_wrong_ends_are_named(site: Site) -> None:
    await recreate_as_topic(site)
    await back_up(site)
    await put(site, "a=lost")
    await site.copy()
    await restore_stream(site)
    await site.copy("--new-generation")
    for options, expected in [
        (["--restored-end=-1"], "expected an offset such as"),
        (["--restored-end=1"], "as in logs@0=1"),
        (["--restored-end=logs@2=0"], "such as logs@1, got logs@2"),
        (["--restored-end=logs@1=1"], "at most 0"),
        (["--restored-end=0", "--ignore-order"], "only to the compacted stream"),
    ]:
        assert expected in await refusal(site, *options, code=2)
    done = await site.cute("import", "logs", site.path, "--restored-end=0", code=2)
    assert "needs --lost" in done.stderr
    assert (await import_lost(site, "--restored-end=0"))["count"] == 1


def write_before_appends(
    monkeypatch: pytest.MonkeyPatch, site: Site, pairs: list[str], partition: int = 0
) -> None:
    """Let another writer overtake every append of an import, with `pairs` and then a new key."""
    produce, rest = AsyncClient.produce, iter(pairs)

    async def overtaken(self: AsyncClient, *arguments: Any, **options: Any) -> Any:
        key, value = next(rest, "busy=new").split("=")
        async with AsyncClient(site.server) as other:  # the command has its own event loop
            await produce(other, f"logs@{partition}", value or None, key=key)
        return await produce(self, *arguments, **options)

    monkeypatch.setattr(AsyncClient, "produce", overtaken)


def write_once_before_appends(
    monkeypatch: pytest.MonkeyPatch, writes: list[tuple[str, str]]
) -> None:
    """Let the first appends of an import be overtaken, each by one partition's key."""
    produce = AsyncClient.produce

    async def overtaken(log: AsyncClient, *arguments: Any, **options: Any) -> Any:
        if writes:
            partition, key = writes.pop(0)
            await produce(log, partition, "new", key=key)
        return await produce(log, *arguments, **options)

    monkeypatch.setattr(AsyncClient, "produce", overtaken)


async def test_import_progresses_beside_a_writer_and_replaces_none_of_its_values(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    await back_up(site)
    await put(site, " ".join(f"k{number % 120}={number}" for number in range(240)))
    await site.copy()
    await restore_stream(site)
    await site.copy("--new-generation")
    # A key of the refused batch, of the next attempt, of a later batch, and one that is back.
    write_before_appends(monkeypatch, site, ["k0=new", "k1=", "k110=new", "k2=new"])
    totals = await import_lost(site)
    assert (totals["count"], totals["outdated"]) == (233, 7)
    table = {each.key.decode(): each.value async for each in site.log.read_iter("logs")}
    lost = {f"k{number}": b"%d" % (number + 120) for number in range(120)}
    assert table == lost | dict.fromkeys(["k0", "k2", "k110", "busy"], b"new") | {"k1": None}


async def test_import_continues_after_a_conflict_in_another_partition(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    await recreate_as_topic(site)
    await back_up(site)
    await put(site, "a=lost b=lost")
    await site.copy()
    await restore_stream(site)
    await site.copy("--new-generation")
    write_once_before_appends(monkeypatch, [("logs@0", "busy"), ("logs@1", "a")])
    assert (await import_lost(site))["outdated"] == 1
    assert (await stored(site), await stored(site, "logs@1")) == ("busy=new b=lost", "a=new")


async def test_imported_record_of_another_partition_is_no_conflict(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    await recreate_as_topic(site)
    await back_up(site)
    await put(site, "a=old")
    await put(site, "a=lost", partition=1)
    await site.copy()
    await restore_stream(site)
    await site.copy("--new-generation")
    write_once_before_appends(monkeypatch, [("logs@1", "b")])
    assert (await import_lost(site))["count"] == 2
    assert (await stored(site), await stored(site, "logs@1")) == ("a=old", "b=new a=lost")


async def test_without_a_partitioner_writes_outdate_only_their_own_partition(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    await recreate_as_topic(site)
    await site.log.alter_stream("logs", {"partitioner": "none"})
    await back_up(site)
    for partition in 0, 1:
        await put(site, "a=lost b=lost", partition)
    await site.copy()
    await restore_stream(site)
    await put(site, "a=new", partition=1)
    await site.copy("--new-generation")
    write_once_before_appends(monkeypatch, [("logs@0", "b")])
    assert (await import_lost(site))["outdated"] == 2
    assert (await stored(site), await stored(site, "logs@1")) == ("b=new a=lost", "a=new b=lost")


async def test_import_beside_a_writer_stays_within_the_limit_of_look_ups(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    await recreate_as_topic(site)
    await back_up(site)
    await put(site, "a=lost b=lost c=lost")
    await site.copy()
    await restore_stream(site)
    await site.copy("--new-generation")
    monkeypatch.setattr(conditions, "PARTITION_VALUES_MAX", 2)
    monkeypatch.setattr(lost_target, "_LOOK_UPS_MAX", 2)
    write_once_before_appends(monkeypatch, [("logs@0", "busy"), ("logs@1", "other")])
    assert (await import_lost(site))["count"] == 3


async def test_write_to_another_partition_during_the_import_stays(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    await recreate_as_topic(site)
    await back_up(site)
    await put(site, " ".join(f"k{number}=lost" for number in range(1001)))
    await site.copy()
    await restore_stream(site)
    await site.copy("--new-generation")
    write_before_appends(monkeypatch, site, ["k1000=new"], partition=1)
    assert (await import_lost(site))["outdated"] == 1
    assert (await site.log.get("logs", "k1000")).value == b"new"


@pytest.mark.parametrize("target", ["logs", "replay"])
@pytest.mark.parametrize("first", ["a=lost", ""], ids=["others lost too", "only loss"])
async def test_partition_that_the_backup_lacks_is_required(
    site: Site, target: str, first: str
) -> None:
    await site.log.alter_stream("logs", {"cleanup.policy": "delete"})
    await put(site, "keep=x")
    await back_up(site)
    await site.log.alter_stream("logs", partitions=2)
    if first:
        await put(site, first)
    await put(site, "b=lost", partition=1)
    await site.copy()
    words = "import", target, site.path / "stream=logs", "--lost"
    async with restored(site) as new:
        await new.log.create_stream("replay", partitions=2)
        await new.copy("--new-generation")
        assert "`cute stream alter logs --partitions 2`" in (await new.cute(*words, code=1)).stderr
        await new.log.alter_stream("logs", partitions=2)
        for _ in ("it is shorter than its copy", "it has another record"):
            assert "logs@1 has lost records" in (await new.cute(*words, code=1)).stderr
            await put(new, "c=new", partition=1)
        assert "lost" not in await stored(new, f"{target}@0")
        await new.copy("--new-generation")
        await new.cute(*words)
        assert (await stored(new, f"{target}@0")).endswith(first)
        assert (await stored(new, f"{target}@1")).endswith("b=lost")


async def test_topic_that_was_given_fewer_partitions_is_refused_only_for_that_loss(
    site: Site,
) -> None:
    await recreate_as_topic(site)
    await put(site, "a=1")
    await put(site, "b=1", partition=1)
    await site.copy()
    await site.log.delete_stream("logs")
    await site.log.create_stream("logs", COMPACTED)
    await site.copy("--new-generation")
    assert "--skip-gaps" in await refusal(site)
    await import_lost(site, "--skip-gaps")
    await back_up(site)
    await put(site, "c=lost")
    await site.copy()
    await restore_stream(site)
    await site.copy("--new-generation")
    await import_lost(site)
    assert await stored(site) == "a=1 c=lost"


async def test_compacted_stream_that_lacks_a_partition_gets_advice_that_works(site: Site) -> None:
    await put(site, "keep=x")
    await back_up(site)
    await site.copy()
    await recreate_as_topic(site)
    await put(site, "a=lost")
    await put(site, "b=lost", partition=1)
    await site.copy("--new-generation")
    await restore_stream(site)
    await site.copy("--new-generation")
    told = await refusal(site)
    assert "stream alter" not in told
    assert "--generation 2" in told
    await site.log.create_stream("replay", COMPACTED, partitions=2)
    await site.cute("import", "replay", site.path / "stream=logs", "--generation=2")
    assert [await stored(site, f"replay@{number}") for number in (0, 1)] == ["a=lost", "b=lost"]


async def test_token_for_another_stream_imports_the_known_losses_of_a_topic(
    tmp_path: Path,
) -> None:
    root = tmp_path / "root"
    root.write_text("r" * 32)
    async with running(
        node_config(tmp_path, root_token_file=str(root)), tmp_path, "r" * 32
    ) as site:
        await site.log.create_stream("logs", partitions=2)
        await site.log.create_stream("replay", partitions=2)
        await put(site, "keep=x", partition=1)
        await back_up(site)
        await put(site, "a=lost")
        await site.copy()
        rights = "--role=write", "--streams=replay", "--groups="
        token = await site.cute("token", "create", "writer", *rights)
        await restore_stream(site)
        await site.copy("--new-generation")
        site.variables["CUTE_TOKEN"] = token.stdout.decode().strip()
        words = "import", "replay", site.path / "stream=logs", "--lost"
        told = (await site.cute(*words, code=1)).stderr
        assert "a token that can read logs" in told
        assert "--skip-gaps" in told
        await site.cute(*words, "--skip-gaps")
        assert await stored(site, "replay@0") == "a=lost"


@pytest.mark.parametrize("end", ["given", "shown by another partition"])
async def test_restored_stream_keeps_the_backups_later_value(site: Site, end: str) -> None:
    if end != "given":
        await recreate_as_topic(site)
        await put(site, "keep=x", partition=1)
    await put(site, "a=1")
    await site.copy("--group=gone")
    await site.cute("group", "rm", "gone")
    await put(site, "a=2")
    await compact(site, "a=2")
    await back_up(site)
    await restore_stream(site)
    assert (await site.copy("--new-generation"))["generation"] == 2
    await import_lost(site, *["--restored-end=2"] * (end == "given"))
    assert await stored(site) == "a=2"


async def test_loss_of_an_earlier_restore_is_imported_only_on_request(site: Site) -> None:
    await site.log.delete_stream("logs")
    await site.log.create_stream("logs")
    await put(site, "keep=x")
    await back_up(site)
    await put(site, "a=lost")
    await site.copy()
    await restore_stream(site)
    await site.copy("--new-generation")
    await back_up(site)
    async with restored(site) as new:
        await new.copy("--new-generation")
        assert "with --generation 1" in await refusal(new)
        await import_lost(new, "--generation", 1)
        assert await stored(new) == "keep=x a=lost"
