"""History locations that the releases wrote with `cute history copy`.

`history-VERSION.tar.xz` has the location in `history/`, and the folder of its node in `n1/`. `logs`
has two partitions with odd records of several days, and was trimmed by the copy. `gapped` lost a
record before it was copied, and `recreated` has two generations. From 0.6.0 on, the oldest files
of `expired` were removed by `cute history expire`. `history-VERSION.json` has the remaining records
as the node served them, and the output of `cute history ls`.

`make record-release` generates them with the release's code. Never regenerate them: every later
build must verify, import and continue them.
"""

from __future__ import annotations

import json
from collections import defaultdict
from pathlib import Path
from typing import Any, Final

from cute_logger.client import AsyncClient, Record
from cute_logger.common.partitions import public_name
from cute_logger.testing.cluster import ProcessCluster, Site
from support.builds import variables_of
from support.command import cute
from support.parquet import rows_in
from support.releases import (
    versions,
)

VERSIONS: Final = versions(since="0.5.0")
STREAMS: Final = {"logs": 2, "gapped": 1, "recreated": 1, "expired": 1}
"""The number of partitions, by stream."""
GROUP: Final = "--group=history-moved"
"""The default group depends on the location's path, which differs in each test."""
OLD_MS: Final = 1_700_000_000_000
DAY_MS: Final = 86_400_000
ODD: Final = (
    Record(None, key="tombstone", timestamp=0),
    Record(b"", key=b"", timestamp=OLD_MS),
    Record("grüß \0", key=b"\xff", timestamp=OLD_MS + DAY_MS, headers={"ü": "ö"}),
    Record(b"\xfe", timestamp=OLD_MS, header_list=[("hop", "a"), ("hop", b"\xfe"), ("no", None)]),
    Record(b"after the year 9999", timestamp=2**63 - 1, offset=0),
)


async def records_of(client: AsyncClient, partition: str, offset: int = 0) -> list[str]:
    """Return the parts of each record that an import keeps, as text."""
    records = await client.read(public_name(partition), offset=offset)
    return [repr((r.key, r.value, r.timestamp, list(r.header_list))) for r in records]


async def run_cute(prefix: tuple[str, ...], *words: object, code: int = 0) -> Any:
    """Run `cute` with a prefix from `command_of`, or an empty one; return its JSON output."""
    done = await cute(*map(str, words), "--json", **variables_of(prefix))
    assert done.code == code, done.stderr
    return json.loads(done.stdout)


async def fill(url: str, location: Path, prefix: tuple[str, ...]) -> dict[str, Any]:
    """Append and copy twice; return the records by partition, and the location's listing."""
    records: dict[str, list[str]] = defaultdict(list)
    copy = "history", "copy", ",".join(STREAMS), location, GROUP, f"--server={url}"
    async with AsyncClient(url) as client:

        async def append(partition: str, *new: Record | str) -> None:
            receipt = await client.produce(public_name(partition), list(new))
            records[partition] += await records_of(client, partition, receipt.first_offset)

        for name, partitions in STREAMS.items():
            await client.create_stream(name, partitions=partitions)
            await append(name, *ODD)
        await append("logs@1", *ODD[:2])
        await run_cute(prefix, *copy)
        lost = await client.produce("gapped", "never copied")
        await client.trim("gapped", lost.first_offset + 1)
        await client.delete_stream("recreated")
        await client.create_stream("recreated")
        for name in STREAMS:
            await append(name, "second run")
        await run_cute(prefix, *copy, "--new-generation", code=1)  # reports the gap
        await run_cute(prefix, *copy, "--trim-older-than=7d")
        assert (await client.stream("logs@1")).log_start_offset == 2
    await run_cute(prefix, "history", "expire", location, "expired", "--older-than=30d")
    records["expired"] = [records["expired"][row.offset] for row in rows_in(location, "expired")]
    assert 0 < len(records["expired"]) < len(ODD)
    return {"records": records, "listed": await run_cute(prefix, "history", "ls", location)}


async def make(scratch: Path, prefix: tuple[str, ...]) -> tuple[Path, dict[str, Any]]:
    """Write a location and a node's folder with this prefix; return their parent and contents."""
    kept = scratch / "kept"
    node = ProcessCluster(scratch, 1, sites={"n1": Site("127.0.0.1", kept, prefix)})
    node.start()
    try:
        await node.leader()
        return kept, await fill(node.urls[0], kept / "history", prefix)
    finally:
        node.stop()
