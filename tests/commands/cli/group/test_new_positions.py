"""A group that changes its pattern, or switches to or from one, repeats no work by accident."""

from __future__ import annotations

import asyncio
import re

import pytest

from cute_logger.client import AsyncClient, InvalidRequest, LeaseLost
from cute_logger.commands.admin.new_positions import (
    apply_switch,
    plan_continuation,
    remove_replaced,
)

pytestmark = [pytest.mark.real, pytest.mark.slow]


@pytest.fixture
async def log(client: AsyncClient) -> AsyncClient:
    """The topic `orders` with a and b, then c and d, each pair in one append; and `returns`."""
    await client.create_stream("orders", partitions=2)
    await client.create_stream("returns")
    await client.produce("orders@0", [*"ab"])
    await client.produce("orders@1", [*"cd"])
    return client


async def process(log: AsyncClient, position: str, limit: int | None = None) -> str:
    """Consume as the group `g`, on a pattern if `position` begins with @; return the values."""
    consume = log.consume_log if position.startswith("@") else log.consume
    values = []
    async with consume(position.removeprefix("@"), group="g", until_empty=True) as records:
        async for record in records:
            values.append(record.value.decode())
            await records.transact()
            if len(values) == limit:
                break
    return "".join(sorted(values))


async def advised_commands(log: AsyncClient, position: str) -> list[str]:
    with pytest.raises(InvalidRequest, match="would repeat") as refusal:
        await process(log, position)
    return re.findall("`cute (.*?)`", str(refusal.value))


CHANGES = [
    ("@orders", "@orders,returns"),
    ("@orders,returns", "@ord*"),
    ("@orders", "orders"),
    ("orders", "@orders"),
]


@pytest.mark.parametrize(("old", "new"), CHANGES)
@pytest.mark.parametrize(("advice", "expected"), [(0, "ef"), (1, "abcdef")])
async def test_refusal_names_both_ways_on(log, shell, old, new, advice, expected) -> None:
    assert await process(log, old) == "abcd"
    await log.produce("orders@0", "e")
    await log.produce("orders@1", "f")
    command = (await advised_commands(log, new))[advice]
    assert (await shell(f"{command} --dry-run")).code == 0
    await advised_commands(log, new)
    assert (await shell(command)).code == 0
    assert await process(log, new) == expected


@pytest.mark.parametrize("new", ["@orders,returns", "orders"])
@pytest.mark.parametrize("count", [1, 3])
async def test_group_continues_inside_an_append(log, shell, new: str, count: int) -> None:
    assert await process(log, "@orders", count) == "abcd"[:count]
    command, _ = await advised_commands(log, new)
    assert (await shell(command)).code == 0
    assert await process(log, new) == "abcd"[count:]


async def test_workers_do_not_repeat_the_work_on_a_pattern(log, shell) -> None:
    async def work() -> list[bytes]:
        values = []
        async with log.work("orders", group="g", until_empty=True) as jobs:
            async for job in jobs:
                async with job:
                    values.append(job.record.value)
        return values

    await process(log, "@orders")
    await log.produce("orders@1", "e")
    with pytest.raises(InvalidRequest, match="--continue"):
        await work()
    assert (await shell("group commit g orders --continue")).code == 0
    assert await work() == [b"e"]


async def test_position_that_repeats_nothing_is_accepted(log) -> None:
    await log.produce("returns", "r")
    await log.commit_offset("g", "orders@0", 0)
    assert await process(log, "@ord*") == "abcd"  # the other position has processed nothing
    assert await process(log, "@returns") == "r"  # the others cover other streams
    await log.produce("ordeals", "x", create=True)
    assert await process(log, "ordeals") == "x"  # the pattern's position is before this stream
    assert await process(log, "orders@0") == "ab"  # it exists


async def test_uneven_progress_is_not_continued_on_a_pattern(log, shell) -> None:
    await process(log, "orders@1")
    await log.commit_offset("g", "orders@0", 1)
    done = await shell("group commit g @orders --continue")
    assert (done.code, "not one point" in done.stderr) == (1, True)
    (index,) = re.findall(r"and commit (\d+)", done.stderr)
    assert (await shell(f"group commit g @orders {index}")).code == 0
    assert await process(log, "@orders") == "abcd"


async def test_continuing_names_the_streams_that_begin_late(log, shell) -> None:
    await log.produce("returns", "r")
    await log.produce("orders@0", "e")
    await process(log, "@orders")
    await log.produce("returns", "s")
    done = await shell("group commit g @returns,orders --continue")
    assert (done.code, "returns is new to g" in done.stderr) == (0, True)
    assert await process(log, "@orders,returns") == "s"


async def test_continuing_needs_stopped_consumers_and_a_new_position(log, shell) -> None:
    await process(log, "@orders")
    lease = await log.lease("g", "@orders")
    held = await shell("group commit g @ord* --continue")
    await log.release_lease(lease)
    assert (held.code, "is held by" in held.stderr) == (1, True)
    for words, code in {
        "@orders --continue": 1,
        "returns --continue": 1,
        "@ord* 0 --continue": 2,
        "@ord* --continue --start-over": 2,
    }.items():
        assert (await shell(f"group commit g {words}")).code == code, words
    assert [each.stream for each in (await log.group("g")).streams] == ["@orders"]


@pytest.mark.parametrize(("old", "new"), CHANGES[2:])
async def test_continuing_hides_no_gap(log, shell, old: str, new: str) -> None:
    await process(log, old)
    await log.produce("orders@1", "e")
    await log.trim("orders@1", 3)
    done = await shell(f"group commit g {new} --continue")
    assert (done.code, "were removed" in done.stderr) == (1, True)


async def test_rewind_of_a_stream_that_is_read_on_a_pattern_is_refused(log, shell) -> None:
    await process(log, "@orders")
    for words in ("orders earliest", "orders@0 0"):
        done = await shell(f"group commit g {words}")
        assert (done.code, "give @orders as the stream" in done.stderr) == (1, True), words
    assert (await shell("group commit g @orders earliest")).code == 0
    assert await process(log, "@orders") == "abcd"


async def lags(log: AsyncClient) -> dict[str, int]:
    return {each.stream: each.lag for each in (await log.group("g")).streams}


async def switch_by_commits(log: AsyncClient, position: str) -> None:
    """Continue as the previous release did, which kept the old position."""
    await apply_switch(log, await plan_continuation(log, "g", position))


@pytest.mark.parametrize(("old", "new"), CHANGES)
@pytest.mark.parametrize("way", ["--continue", "--start-over", "commits"])
async def test_return_to_the_old_position_repeats_nothing(log, shell, old, new, way) -> None:
    await process(log, old)
    if way == "commits":
        await switch_by_commits(log, new)
    else:
        assert (await shell(f"group commit g {new} {way}")).code == 0
    await log.produce("orders@0", "e")
    await log.produce("orders@1", "f")
    assert await process(log, new) == ("abcdef" if way == "--start-over" else "ef")
    assert way == "commits" or not any((await lags(log)).values())
    for position, value in (old, "g"), (new, "h"):
        await log.produce("orders@1", value)
        command, _ = await advised_commands(log, position)
        assert (await shell(command)).code == 0
        assert await process(log, position) == value
        assert not any((await lags(log)).values())


async def test_narrower_pattern_keeps_the_progress_in_other_streams(log, shell) -> None:
    await log.produce("returns", "r")
    await process(log, "@orders,returns")
    await log.produce("returns", "s")
    await log.produce("orders@0", "e")
    assert (await shell("group commit g @orders --continue")).code == 0
    assert await process(log, "@orders") == "e"
    assert await lags(log) == {"@orders": 0, "returns": 1}
    widened = await shell("group commit g @orders,returns --continue")
    assert (widened.code, "not one point" in widened.stderr) == (1, True)  # it would skip s
    assert (await shell("group commit g @returns --continue")).code == 0
    assert await process(log, "@returns") == "s"
    assert (await shell("group commit g @orders,returns --continue")).code == 0
    assert await lags(log) == {"@orders,returns": 0}


@pytest.mark.parametrize(("trimmed", "code"), [("returns", 1), ("orders@0", 0)])
async def test_starting_over_hides_no_gap_in_other_streams(log, shell, trimmed, code) -> None:
    await log.produce("returns", "r")
    await process(log, "@orders,returns")
    await log.produce(trimmed, "s")
    await log.trim(trimmed, (await log.stream(trimmed)).high_watermark)
    done = await shell("group commit g @orders --start-over")
    assert (done.code, "of returns were removed" in done.stderr) == (code, bool(code))
    assert (await shell("group commit g @orders,returns latest")).code == 0
    assert (await shell("group commit g @orders --start-over")).code == 0


async def test_removal_of_a_split_pattern_leaves_its_other_successor_usable(log, shell) -> None:
    await log.produce("returns", "r")
    await process(log, "@orders,returns")
    index = await log.committed_offset("g", "@orders,returns")
    for position in "@orders", "@returns":
        await log.commit_offset("g", position, index)
    assert (await shell("group commit g @orders --continue")).code == 0
    await log.produce("returns", "s")
    assert await process(log, "@returns") == "s"
    assert [*await lags(log)] == ["@orders", "@returns"]


async def test_left_position_is_removed_later_despite_its_gap(log, shell) -> None:
    await process(log, "orders")
    await switch_by_commits(log, "@orders")
    await log.produce("orders@1", "e")
    await process(log, "@orders")
    await log.trim("orders@1", 3)
    assert (await shell("group commit g @orders --continue")).code == 0
    assert await lags(log) == {"@orders": 0}


async def test_left_position_can_be_moved_on_purpose(log) -> None:
    await process(log, "orders")
    await switch_by_commits(log, "@orders")
    await log.produce("orders@0", "e")
    await process(log, "@orders")
    await log.commit_offset("g", "orders@0", 1)
    assert await process(log, "orders@0") == "be"


async def test_positions_that_are_used_side_by_side_stay_usable(log) -> None:
    positions = "@orders", "@ord*"
    for position in positions:
        await log.commit_offset("g", position, 0)
    await asyncio.sleep(0.3)  # beyond the error of a position's start
    last = (await log.read_log_page("orders")).records[-1]
    for position in positions:
        await log.commit_offset("g", position, last.index)
    for value in "ef":
        await log.produce("orders@0", value)
        assert [await process(log, position) for position in positions] == [value, value]


async def test_position_that_was_used_during_the_switch_is_kept(log, shell) -> None:
    await process(log, "@orders")
    switch = await plan_continuation(log, "g", "@ord*")
    await log.produce("orders@0", "e")
    assert await process(log, "@orders") == "e"
    await apply_switch(log, switch)
    assert [*(await remove_replaced(log, switch)).failed] == ["@orders"]
    assert (await shell("group commit g @ord* --continue")).code == 0
    assert await process(log, "@ord*") == ""


async def test_paused_consumer_of_the_old_pattern_is_fenced(log, shell) -> None:
    await process(log, "@orders")
    lease = await log.lease("g", "@orders", ttl_ms=1)
    await asyncio.sleep(0.3)  # a lease expires only with the next tick of log time
    assert (await shell("group commit g @ord* --continue")).code == 0
    with pytest.raises(LeaseLost):
        await log.commit_offset("g", "@orders", lease.offset, lease=lease)
    with pytest.raises(InvalidRequest, match="would repeat"):
        await log.lease("g", "@orders")
