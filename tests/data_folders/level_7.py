"""A data folder with everything that 0.4.0 kept, `level-7.tar.xz`: the data of `level_6.py`, plus a
stream with `delete.idle.ms`, one that this setting deleted, deletions that are remembered only by
their prefix, a job that was assigned with its append, and a group of Kafka's consumer protocol.

The node was killed, and its index files are included. `level-7.json` has its reported contents.
`release-VERSION.tar.xz` and its JSON file have the same from 0.5.0 on, and from 0.7.0 on also the
data of `level_8.py`, from 0.8.0 on that of `level_9.py`, and from 0.17.0 on that of `level_10.py`.

`make record-release` generates them with the release's code. Never regenerate them: every later
build must open them.
"""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any, Final

from cute_logger.client import AsyncClient
from cute_logger.replication.state.global_order.removals import DELETIONS_MAX
from cute_logger.testing.cluster import ProcessCluster
from support.consumer_protocol import Member
from support.kafka import KafkaEnd, kafka
from support.processes import http
from support.releases import (
    versions,
)

from . import busy, level_5, level_6, level_8, level_9, level_10

NAMES: Final = ("level-7", *(f"release-{version}" for version in versions(since="0.5.0")))
CENTURY_MS: Final = 100 * 365 * 86_400_000


def member_at(end: KafkaEnd) -> Member:
    """Return the only member of a group of the consumer protocol, before its first heartbeat."""
    return Member(end.ask, "assigned", "m", topics=["topic"])


async def delete_many(client: AsyncClient) -> None:
    """Delete more streams than a node remembers by name."""

    async def use(name: str) -> None:
        await client.produce(name, "x", create=True)
        await client.delete_stream(name)

    for first in range(0, DELETIONS_MAX + 50, 50):
        await asyncio.gather(*(use(f"chat-{number}") for number in range(first, first + 50)))


async def change(client: AsyncClient, url: str, number: int) -> None:
    """Let an idle stream be deleted, and append a job for which a worker waits."""
    await client.create_stream("idle", {"delete.idle.ms": 300})
    while "idle" in [each.name for each in await client.streams()]:
        await asyncio.sleep(0.1)
    take = {"member": f"m{number}", "take": 1, "ttl_ms": 3_600_000, "wait_ms": 30_000}
    waiting = asyncio.create_task(http("POST", f"{url}/v1/groups/w/streams/queue/jobs", json=take))
    await asyncio.sleep(0.5)
    await client.produce("queue", "job")
    assert (await waiting)[0] == 200
    await level_8.mark_letters(client)
    await level_10.fill(client, number)


async def facts(client: AsyncClient) -> dict[str, Any]:
    """Return the node's reported contents."""
    pages = [await client.read_log_page(name, after=1) for name in ("chat-1", "orders")]
    earlier = await level_6.facts(client) | await level_8.facts(client)
    return earlier | {
        "prefix_gaps": [[[gap.stream, gap.why, gap.through] for gap in p.gaps] for p in pages],
        "queue": [[job.offset, job.state, job.attempts] for job in await client.jobs("queue", "w")],
    }


async def make(
    scratch: Path, prefix: tuple[str, ...], *, deletes_many: bool = True
) -> tuple[Path, dict[str, Any]]:
    """Fill and kill a node that runs with this command prefix; return its folder and contents."""
    node = ProcessCluster(scratch, 1, (*busy.SETTINGS, "--retention-period=100ms"))
    address = "127.0.0.1", node.http["n1"]
    try:
        await level_5.fill(node, prefix)
        async with AsyncClient(node.urls) as client:
            if deletes_many:  # takes most of the time
                await delete_many(client)
            newer = await level_9.fill(client, node.urls[0], evicts=deletes_many)
        async with AsyncClient(node.urls) as client, kafka(address) as end:
            await level_6.fill(client)
            for name in ("large", "open", "queue"):
                await client.create_stream(name)
            await client.create_stream("kept", {"delete.idle.ms": CENTURY_MS})
            await level_6.commit_large(end, await level_6.write_large(end, "large"))
            producer = await level_6.write_large(end, "open")
            classic, member = await level_6.join(end), member_at(end)
            while member.indexes != [0, 1]:
                assert await member.heartbeat() == 0
            digest = None
            if await level_8.is_supported(client):
                digest = await level_8.take_digest(client, node.urls[0], prefix)
            await change(client, node.urls[0], 1)
            await asyncio.sleep(2)  # a checkpoint
            await change(client, node.urls[0], 2)
            await busy.write(client, 20)
            said = await facts(client)
            node.kill()
    finally:
        node.stop()
    kept = {"said": said, "producer": producer, "member": classic, "epoch": member.epoch}
    return node.data_of("n1"), kept | newer | {"digest": digest, "level_10": [1, 2]}
