"""A data folder with everything that the build before feature levels stored, `level-1/`.

The node was killed, so part of its data is in the checkpoint, and part only in the log.
`level-1.json` has the node's reported contents.

    PYTHONPATH=tests python -m data_folders.busy

generated both, with that release's code. Never regenerate them: every later build must open
them.
"""

from __future__ import annotations

import asyncio
import json
import shutil
import tempfile
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from cute_logger.client import AsyncClient, Record, TxAppend, TxCommit
from cute_logger.common.partitions import stored_name
from cute_logger.testing.cluster import ProcessCluster
from support.builds import LEVEL_1, command_of
from support.data_folders import stored_settings

HERE: Final = Path(__file__).parent
SETTINGS: Final = (
    *("--wal-segment-bytes", "1MiB", "--wal-retain-bytes", "0"),
    *("--checkpoint-period", "1s", "--compaction-period", "100ms"),
)
COMPACTED: Final = {
    "cleanup.policy": "compact",
    "segment.bytes": 16 << 10,
    "min.cleanable.dirty.ratio": "0.01",
}


async def fill(client: AsyncClient) -> None:
    await client.create_stream("state", COMPACTED)
    await client.create_stream("orders", {"compression.type": "zstd"})
    await client.create_index("orders", "by-user", "header:user")
    for number in range(100):
        batch = [Record(b"%d" % number * 150, b"k%d" % (each % 7)) for each in range(5)]
        await client.produce("state", batch)
    async with asyncio.timeout(60):
        while len(await client.read("state", limit=1000)) > 100:
            await asyncio.sleep(0.05)
    await write(client, 0)


async def write(client: AsyncClient, first: int) -> None:
    """Write orders, a group's offsets, and transactions."""
    for number in range(first, first + 10):
        record = Record(b"order %d " % number * 20, headers={"user": f"u{number % 3}"})
        await client.produce("orders", record)
    lease = await client.lease("billing", "orders", member="till")
    await client.commit_offset("billing", "orders", first + 5, lease=lease)
    await client.transact(
        [TxAppend("invoices", [b"invoice %d" % first]), TxAppend("orders", [b"paid"])],
        [TxCommit("mailing", "orders", first + 2)],
    )


async def facts(client: AsyncClient) -> dict[str, Any]:
    """Return the node's reported contents; for a compacted stream,
    only records that will remain."""
    newest = {
        record.key.decode(): [record.offset, record.timestamp, record.value.decode()]
        for record in await client.read("state", limit=1000)
        if record.key is not None and record.value is not None
    }
    return {
        "state": newest,
        "streams": {
            stored_name(info.name): [
                stored_settings(info.config),
                info.log_start_offset,
                info.high_watermark,
            ]
            for info in await client.streams()
        },
        "records": {
            name: [
                [
                    record.offset,
                    record.timestamp,
                    (record.value or b"").decode(),
                    dict(record.headers),
                ]
                for record in await client.read(name, limit=1000)
            ]
            for name in ("orders", "invoices")
        },
        "groups": {
            group.name: [
                [stored_name(each.stream), each.offset, each.committed_at] for each in group.streams
            ]
            for group in await client.groups()
        },
        "found": [
            record.offset
            async for page in client.search_pages("orders", "by-user", eq="u1")
            for record in page.records
        ],
    }


async def make(scratch: Path) -> None:
    node = ProcessCluster(scratch, 1, SETTINGS)
    node.sites["n1"] = replace(node.sites["n1"], prefix=command_of(LEVEL_1, scratch / "build"))
    node.start()
    checkpoint = node.data_of("n1") / "checkpoint"
    try:
        await node.leader()
        async with AsyncClient(node.urls) as client:
            await client.create_stream("invoices")
            await fill(client)
            written = checkpoint.stat().st_mtime_ns
            async with asyncio.timeout(60):
                while checkpoint.stat().st_mtime_ns == written:
                    await asyncio.sleep(0.01)
            await write(client, 10)
            said = await facts(client)
            node.kill()
    finally:
        node.stop()
    folder = HERE / "level-1"
    shutil.rmtree(folder, ignore_errors=True)
    shutil.copytree(node.data_of("n1"), folder, ignore=shutil.ignore_patterns("indexes"))
    text = json.dumps(said, separators=(",", ":"), ensure_ascii=False)
    folder.with_suffix(".json").write_text(text + "\n")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        asyncio.run(make(Path(scratch)))
