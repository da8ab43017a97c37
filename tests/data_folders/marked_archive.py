"""A backup with envelopes and an archive with replay markers, `marked-archive.tar.xz`.

Nodes of 0.9.0 to 0.16.0 wrote both for the backup commands up to 0.7.0. Here `cute backup follow`
of 0.7.0 copies a node of 0.16.0. The backup has a transaction key that only level 9 stores. In the
archive, a named producer appends again after so many anonymous ones that level 8 would have evicted
it. `marked-archive.json` has the values of `orders` at the backup and at the end, and the producer.

    PYTHONPATH=tests python -m data_folders.marked_archive

generated both, with those releases' code. Never regenerate them: every later build must restore
them.
"""

from __future__ import annotations

import asyncio
import tempfile
from pathlib import Path
from typing import Final

from cute_logger.client import AsyncClient, TxAppend
from cute_logger.replication.state.producers import PRODUCERS_MAX
from cute_logger.testing.cluster import HOST, ProcessCluster, Site
from support.archives import following, until_archived
from support.builds import RELEASE_0_7, command_of, variables_of
from support.data_folders import commit
from support.processes import http
from support.releases import BY_VERSION

from .level_9 import GENERATED_KEY, register

NAME: Final = "marked-archive"
TRANSACTION: Final = (TxAppend("orders", "once"),)


async def append_as(url: str, producer: tuple[int, int], sequence: int) -> bool:
    """Append the producer's record of this sequence; return whether it was a duplicate."""
    stamp = {"id": producer[0], "epoch": producer[1], "sequence": sequence}
    body = {"records": [{"value": f"order {sequence}"}], "producer": stamp}
    status, receipt, _ = await http("POST", f"{url}/v1/streams/orders/records", json=body)
    assert status == 200, receipt
    return bool(receipt["duplicate"])


async def values_of(client: AsyncClient) -> list[str]:
    return [(record.value or b"").decode() async for record in client.read_iter("orders")]


async def make(scratch: Path) -> None:
    site = Site(HOST, scratch, command_of(BY_VERSION["0.16.0"]))
    node, location = ProcessCluster(scratch, 1, sites={"n1": site}), scratch / "location"
    (url,) = node.urls
    variables = {"CUTE_SERVER": url, **variables_of(command_of(RELEASE_0_7))}
    node.start()
    try:
        await node.leader()
        async with AsyncClient(url) as client:
            await client.create_stream("orders")
            await client.transact(TRANSACTION, idempotency_key=GENERATED_KEY)
            producer = await register(url, "billing")
            await append_as(url, producer, 0)
            at_backup = await values_of(client)
            with following(location, scratch / "follow.log", variables, "--every=5s"):
                await until_archived(location, client)
                for _ in range(0, PRODUCERS_MAX + 100, 50):
                    await asyncio.gather(*(register(url, None) for _ in range(50)))
                for sequence in range(1, 10):
                    await append_as(url, producer, sequence)
                await until_archived(location, client)
            at_end = await values_of(client)
    finally:
        node.stop()
    commit(NAME, location, {"at_backup": at_backup, "at_end": at_end, "producer": producer})


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        asyncio.run(make(Path(scratch)))
