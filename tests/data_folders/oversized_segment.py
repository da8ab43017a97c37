"""A data folder with a segment of over four million records, `oversized-segment.tar.xz`.

Releases up to 0.10.0 sealed a segment only by size and age, and could not compact such a one. It is
the newest of `orders`. Nearly all its records have one key. `oversized-segment.json` has the
offset, key and value of each key's newest record.

    PYTHONPATH=tests python -m data_folders.oversized_segment

generated both, with the code of 0.10.0. Never regenerate them: every later build must open them.
"""

from __future__ import annotations

import asyncio
import tempfile
from pathlib import Path
from typing import Final

from cute_logger.client import AsyncClient, Record
from cute_logger.storage.compaction.bitmap import BITMAP_RECORDS_MAX
from cute_logger.testing.cluster import HOST, ProcessCluster, Site
from support.builds import RELEASE_0_10, command_of
from support.data_folders import commit

NAME: Final = "oversized-segment"
SETTINGS: Final = ("--wal-segment-bytes=1MiB", "--wal-retain-bytes=0", "--checkpoint-bytes=1MiB")
BATCH_RECORDS: Final = 8_000


async def fill(client: AsyncClient) -> list[tuple[int, str, str]]:
    """Write the stream, and return the records that a compaction must keep."""
    kept = []

    async def append_kept(key: str, value: str) -> None:
        receipt = await client.produce("orders", value, key=key)
        kept.append((receipt.first_offset, key, value))

    await client.create_stream("orders")
    outdated = [Record(b"s", key=b"k")] * BATCH_RECORDS
    for half in ("first", "second"):
        await append_kept(half, f"before the {half} half")
        for _ in range(BITMAP_RECORDS_MAX // BATCH_RECORDS // 2):
            await client.produce("orders", outdated)
    await append_kept("k", "newest")
    return kept


async def make(scratch: Path) -> None:
    site = Site(HOST, scratch, command_of(RELEASE_0_10))
    node = ProcessCluster(scratch, 1, SETTINGS, {"n1": site})
    node.start()
    try:
        await node.leader()
        async with AsyncClient(node.urls) as client:
            kept = await fill(client)
    finally:
        node.stop()
    commit(NAME, node.data_of("n1"), kept)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        asyncio.run(make(Path(scratch)))
