"""Backups that the released builds made with their own `cute backup create`.

`backups-VERSION.tar.xz` has two backups in `backups/`, and the folder of their node in `n1/`. In
both backups the newest segment of `vault`, an idle compacted stream, is empty. From 0.3.0 on so is
that of `large`, which ends with a large Kafka transaction. `backups-VERSION.json` has the node's
reported contents at each backup.

`make record-release` generates them with the release's code. Never regenerate them: every later
build must restore them.
"""

from __future__ import annotations

import asyncio
import subprocess
from dataclasses import replace
from pathlib import Path
from typing import Any, Final
from zlib import crc32

from cute_logger.client import AsyncClient, Record
from cute_logger.common.partitions import public_name, stored_name
from cute_logger.testing.cluster import CUTE, ProcessCluster
from support.builds import (
    command_of,
)
from support.data_folders import stored_settings
from support.kafka import kafka
from support.releases import (
    BY_VERSION,
    versions,
)

from . import busy, level_6, level_8

VERSIONS: Final = versions(since="0.2.0")
AGE_S: Final = 730 * 86_400
TWO_YEARS_AGO: Final = f"""
import time
now_ns = time.time_ns
time.time_ns = lambda: now_ns() - {AGE_S} * 10**9
time.time = lambda: time.time_ns() / 10**9
"""
"""A `sitecustomize` that backdates the backups, so that `--keep` can expire them right away."""


def two_years_ago(version: str, folder: Path) -> tuple[str, ...]:
    """Return the prefix that runs a command with a release, whose clock is `AGE_S` behind."""
    prefix = command_of(BY_VERSION[version], folder)
    (folder / "sitecustomize.py").write_text(TWO_YEARS_AGO)
    return prefix


async def records_of(client: AsyncClient, stream: str) -> list[list[Any]]:
    """Return each record's offset, timestamp, key, checksum of its value, and headers."""
    return [
        [r.offset, r.timestamp, (r.key or b"").decode(), crc32(r.value or b""), dict(r.headers)]
        async for r in client.read_iter(public_name(stream))
    ]


async def facts(client: AsyncClient) -> dict[str, Any]:
    """Return the node's reported contents, without the system streams."""
    streams = [each for each in await client.streams() if not each.name.startswith("_")]
    return await level_8.facts(client) | {
        "settings": {stored_name(each.name): stored_settings(each.config) for each in streams},
        "records": {
            stored_name(each.name): await records_of(client, each.name) for each in streams
        },
        "groups": {
            group.name: [[stored_name(each.stream), each.offset] for each in group.streams]
            for group in await client.groups()
        },
        "found": [each.offset async for each in client.search("orders", "by-user", eq="u1")],
    }


async def make(scratch: Path, version: str) -> tuple[Path, list[Any]]:
    """Write two backups and a node's folder; return their parent, and each backup's contents."""
    kept = scratch / "kept"
    node = ProcessCluster(scratch, 1, busy.SETTINGS)
    earlier = two_years_ago(version, scratch / "build")
    node.sites["n1"] = replace(node.sites["n1"], prefix=earlier, data=kept)
    create = [*earlier, *CUTE, "backup", "create", str(kept / "backups"), "--server", node.urls[0]]
    said = []
    node.start()
    try:
        await node.leader()
        async with AsyncClient(node.urls) as client:
            idle = {"cleanup.policy": "compact", "max.compaction.lag.ms": 500}
            await client.create_stream("vault", idle)
            for name in ("orders", "invoices", "unused"):
                await client.create_stream(name)
            await client.create_index("orders", "by-user", "header:user")
            for first in (0, 10):
                if version != "0.2.0":
                    await client.produce("large", "before a transaction", create=True)
                    async with kafka(("127.0.0.1", node.http["n1"])) as end:
                        await level_6.commit_large(end, await level_6.write_large(end, "large"))
                for number in (first, first, first + 1, first + 2):
                    await client.produce("vault", Record(b"secret", b"k%d" % number))
                await busy.write(client, first)
                await level_8.mark_letters(client)
                await asyncio.sleep(5)  # `vault` is sealed and compacted, and a checkpoint taken
                await asyncio.to_thread(subprocess.run, create, check=True)
                said.append(await facts(client))
    finally:
        node.stop()
    return kept, said
