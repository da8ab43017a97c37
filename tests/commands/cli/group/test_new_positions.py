"""A group that changes its pattern, or switches to or from one, repeats no work by accident."""

from __future__ import annotations

import re

import pytest

from cute_logger.client import AsyncClient, InvalidRequest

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
