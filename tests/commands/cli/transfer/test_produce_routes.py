"""`cute produce` follows a topic that changes during its run."""

from __future__ import annotations

import asyncio

import pytest

from cute_logger.client import AsyncClient, OutcomeUnknown
from cute_logger.commands.cli.transfer import produce
from cute_logger.common.partitioners import partition_of
from support.waiting import until

pytestmark = [pytest.mark.real, pytest.mark.slow]

LINES = [b"c%d:%d" % (number % 11, number) for number in range(90)]


@pytest.fixture
def pipe(monkeypatch: pytest.MonkeyPatch) -> asyncio.Queue[list[bytes] | None]:
    """The command's input, which stays silent until the test adds lines, or None as its end."""
    portions: asyncio.Queue[list[bytes] | None] = asyncio.Queue()

    async def read_lines(*_, **__):
        while (lines := await portions.get()) is not None:
            yield lines

    monkeypatch.setattr(produce, "read_lines", read_lines)
    return portions


async def until_stored(client: AsyncClient, count: int) -> None:
    async def is_stored() -> bool:
        return (await client.stream("t")).records == count

    await until(is_stored)


@pytest.mark.parametrize(
    ("count", "hashed", "options"),
    [(3, "murmur2", ""), (8, "crc32", ""), (1, "murmur2", ""), (9, "fnv1a", "--partitioner fnv1a")],
)
async def test_refused_records_are_routed_again_at_once(
    client, shell, pipe, count, hashed, options
) -> None:
    await client.create_stream("t", partitions=8)
    running = asyncio.create_task(shell(f"produce t --key-sep : --batch 3 {options}"))
    pipe.put_nowait(LINES[:20])
    await until_stored(client, 20)
    await client.delete_stream("t")
    await client.create_stream("t", {"partitioner": hashed}, partitions=count)
    pipe.put_nowait(LINES[20:50])
    await until_stored(client, 30)
    for lines in LINES[50:], None:
        pipe.put_nowait(lines)
    done = await running
    assert (done.code, done.stdout.split()[0]) == (0, b"count=90"), done.stderr
    records = await client.read("t")
    by_key = sorted(records, key=lambda each: each.key)
    wanted = sorted(LINES[20:], key=lambda line: line.split(b":")[0])
    assert [b"%b:%b" % (each.key, each.value) for each in by_key] == wanted
    for record in records if count > 1 else ():
        assert record.stream == f"t@{partition_of(record.key, count, hashed)}"


@pytest.mark.parametrize("lost", [b"45", b"85"])
async def test_run_can_be_resumed_once_the_refused_records_are_stored(
    client, shell, pipe, monkeypatch, lost
) -> None:
    await client.create_stream("t", partitions=2)
    running = asyncio.create_task(shell("produce t --key-sep :"))
    pipe.put_nowait(LINES[:20])
    await until_stored(client, 20)
    await client.alter_stream("t", partitions=3)
    append = AsyncClient._append

    async def lose_response(self, stream, body, attempts):
        receipt = await append(self, stream, body, attempts)
        if b"\x02" + lost in body:
            raise OutcomeUnknown("the response was lost")
        return receipt

    with monkeypatch.context() as patch:
        patch.setattr(AsyncClient, "_append", lose_response)
        pipe.put_nowait(LINES[20:50])
        await until_stored(client, 50)
        for lines in LINES[50:], None:
            pipe.put_nowait(lines)
        stopped = await running
    assert stopped.code != 0
    if lost == b"45":
        assert "cannot be resumed" in stopped.stderr
        assert "--resume" not in stopped.stderr
        return
    for lines in LINES, None:
        pipe.put_nowait(lines)
    point = stopped.stderr.split("--resume ")[1].split()[0]
    assert (await shell(f"produce t --key-sep : --resume {point}")).code == 0
    assert sorted(int(each.value) for each in await client.read("t")) == [*range(90)]


async def test_keys_need_a_partition_without_a_partitioner(client, shell) -> None:
    await client.create_stream("t", {"partitioner": "none"}, partitions=3)
    for options in "--value v", "--tombstone", "--value v --idempotency-key once":
        done = await shell(f"produce t --key k {options}")
        assert (done.code, "t@0" in done.stderr) == (1, True), done.stderr
    for line in "t --value v", "t@2 --key k --value v", "t --key k --value v --partitioner crc32":
        assert (await shell(f"produce {line}")).code == 0
    assert (await client.stream("t")).records == 3
    assert b"partitioner\tnone" in (await shell("stream info t")).stdout
