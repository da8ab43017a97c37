"""`cute group commit --all`, and the previews of `cute group`."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from functools import partial

import pytest

from cute_logger.client import AsyncClient, LeaseLost, OutcomeUnknown, Record
from cute_logger.commands.admin.calls import IN_FLIGHT, apply_each
from cute_logger.commands.admin.group_moves import apply_move, plan_move_to_time
from support.command import cute_here

pytestmark = pytest.mark.slow

BEFORE = {"clicks@0": 3, "clicks@1": 2, "stock": 1}


@pytest.fixture
async def log(url: str) -> AsyncIterator[AsyncClient]:
    """Three records in each stream of `BEFORE`, the first one old; `clicks@2` is empty."""
    async with AsyncClient([url]) as client:
        await client.create_stream("clicks", partitions=3)
        await client.create_stream("stock")
        for name, offset in BEFORE.items():
            await client.produce(name, [Record("old", timestamp="-2h"), "b", "c"])
            await client.commit_offset("g", name, offset)
        yield client


@pytest.fixture
def group(url: str):
    return partial(cute_here, "--server", url, "group")


async def offsets(log: AsyncClient, name: str = "g") -> dict[str, int | None]:
    return {each.stream: each.offset for each in (await log.group(name)).streams}


@pytest.mark.real
async def test_whole_group_moves_as_previewed(log, group) -> None:
    preview = await group("commit", "g", "-1h", "--all", "--dry-run")
    assert preview.stdout == b"g\tclicks@0\t3\t1\t2\ng\tclicks@1\t2\t1\t2\ng\tstock\t1\t1\t2\n"
    assert "only some partitions of clicks" in preview.stderr
    assert await offsets(log) == BEFORE
    moved = await group("commit", "g", "-1h", "--all")
    assert (moved.code, moved.stdout) == (0, preview.stdout)
    assert await offsets(log) == dict.fromkeys(BEFORE, 1)


@pytest.mark.real
@pytest.mark.parametrize("position", ["latest", "2999-01-01T00:00:00Z"])
async def test_named_stream_covers_partitions_without_a_commit(log, group, position) -> None:
    preview = await group("commit", "g", "clicks", position, "--all", "--dry-run")
    assert preview.stderr == "cute: g would skip 1 unread record of clicks@1\n"
    await group("commit", "g", "clicks", position, "--all")
    assert await offsets(log) == {"clicks@0": 3, "clicks@1": 3, "clicks@2": 0, "stock": 1}


@pytest.mark.real
async def test_positions_on_patterns_and_in_trimmed_streams_move_too(log, group) -> None:
    await log.commit_offset("g", "@clicks,stock", 0)
    await log.trim("stock", 1)
    for position in ("latest", "-1h", "earliest"):
        moved = json.loads((await group("commit", "g", position, "--all", "--json")).stdout)
        printed = [(each["offset"], each["lag"]) for each in moved["positions"]]
        assert printed == [(each.offset, each.lag) for each in (await log.group("g")).streams]
    assert await offsets(log) == {"@clicks,stock": 0, "clicks@0": 0, "clicks@1": 0, "stock": 1}


@pytest.mark.real
async def test_one_lease_or_job_prevents_every_commit(log, group) -> None:
    lease = await log.lease("g", "stock", member="reader")
    preview = await group("commit", "g", "earliest", "--all", "--dry-run")
    assert (preview.code, "held by 'reader'" in preview.stderr) == (0, True)
    for words in (["earliest", "--all"], ["stock", "2"]):
        refused = await group("commit", "g", *words)
        assert (refused.code, refused.stdout) == (1, b"")
        assert "stop the group's consumers" in refused.stderr
    await log.release_lease(lease)
    async with log.work("stock", group="g") as jobs, await anext(jobs):
        assert "workers hold" in (await group("commit", "g", "earliest", "--all")).stderr
        assert await offsets(log) == BEFORE
        assert (await group("commit", "g", "clicks", "earliest", "--all")).code == 0


@pytest.mark.real
@pytest.mark.parametrize(
    ("error", "code", "text"), [(LeaseLost, 1, "was not"), (OutcomeUnknown, 3, "may not have been")]
)
async def test_failed_commit_is_named(log, group, monkeypatch, error, code, text) -> None:
    commit = AsyncClient.commit_offset

    async def fail_in_stock(client, name, stream, *args, **options):
        if stream == "stock@0":
            raise error("injected")
        return await commit(client, name, stream, *args, **options)

    monkeypatch.setattr(AsyncClient, "commit_offset", fail_in_stock)
    done = await group("commit", "g", "earliest", "--all")
    assert (done.code, f"stock {text} moved" in done.stderr) == (code, True)
    assert await offsets(log) == {"clicks@0": 0, "clicks@1": 0, "stock": 1}


async def test_outage_ends_a_change_of_many_streams() -> None:
    async def time_out(name: str) -> None:
        raise OutcomeUnknown("timed out")

    outcome = await apply_each(time_out, map(str, range(1000)))
    assert 0 < len(outcome.unknown) <= IN_FLIGHT
    assert len(outcome.unknown) + len(outcome.failed) == 1000


@pytest.mark.real
async def test_plan_does_not_apply_to_a_recreated_stream(log) -> None:
    plan = await plan_move_to_time(log, "g", None, 0)
    await log.delete_stream("stock")
    await log.create_stream("stock")
    assert [*(await apply_move(log, plan)).failed] == ["stock"]


@pytest.mark.real
async def test_misspelt_group_is_reported(log, group) -> None:
    assert (await group("commit", "h", "latest", "--all")).code == 1
    assert "would create" in (await group("commit", "h", "stock", "1", "--dry-run")).stderr
    assert "new group h" in (await group("commit", "h", "stock", "1")).stderr
    assert (await group("commit", "h", "stock", "1")).stderr == ""
    assert "new group i" in (await group("commit", "i", "stock", "latest", "--all")).stderr


@pytest.mark.real
async def test_commit_reports_that_its_check_timed_out(log, group, monkeypatch) -> None:
    monkeypatch.setattr("cute_logger.commands.admin.calls.ADVISORY_S", 0)
    done = await group("commit", "g", "stock", "latest")
    assert (done.code, "could not check" in done.stderr) == (0, True)
    assert await offsets(log) == BEFORE | {"stock": 3}


@pytest.mark.real
async def test_commit_in_the_first_partition_moves_only_that(log, group) -> None:
    for position in "0", "earliest":
        assert (await group("commit", "g", "clicks@0", position)).stderr == ""
        assert await offsets(log) == BEFORE | {"clicks@0": 0}


@pytest.mark.real
async def test_invalid_moves_change_nothing(log, group) -> None:
    for words in ("clicks 1", "-1", "clicks", "clicks@1 latest", "latest --lease 1"):
        assert (await group("commit", "g", *words.split(), "--all")).code == 2, words
    assert (await group("commit", "g", "stock", "9", "--dry-run")).code == 1
    assert await offsets(log) == BEFORE


@pytest.mark.real
async def test_removal_has_a_preview(log, group) -> None:
    await log.lease("g2", "stock")
    preview = await group("rm", "g*", "--dry-run")
    assert preview.stdout == b"g\ng2: has consumers, will be kept\n1 group would be deleted\n"
    assert (await group("rm", "g", "--dry-run")).code == 0
    assert await offsets(log) == BEFORE
    assert "--dry-run" in (await group("rm", "[g]")).stderr
    assert [each.name for each in await log.groups()] == ["g2"]
