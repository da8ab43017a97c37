"""This build verifies, imports and continues the history of any release.

The newest release does the same with that of this build.
"""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

import pytest
from data_folders.histories import GROUP, STREAMS, VERSIONS, make, records_of, run_cute

from cute_logger.client import AsyncClient, Record
from cute_logger.common.partitions import public_name
from cute_logger.testing.cluster import ProcessCluster, Site
from support.builds import command_of, held_at_level
from support.data_folders import contents, copied, facts_of
from support.extent import sampled
from support.parquet import rows_in
from support.releases import NEWEST, RELEASES


async def check_continues(kept: Path, facts: Any, prefix: tuple[str, ...]) -> None:
    """Take over the node and the location in `kept` with the build that `prefix` selects."""
    location, expected = kept / "history", facts["records"]
    assert await run_cute(prefix, "history", "ls", location) == facts["listed"]
    streams = {name: count for name, count in STREAMS.items() if name in expected}
    before = contents(location / "stream=logs")
    node = ProcessCluster(kept, 1, sites={"n1": Site("127.0.0.1", kept, prefix)})
    server = f"--server={node.urls[0]}"
    node.start()
    try:
        await node.leader()
        async with AsyncClient(node.urls) as client:
            for partition in expected:
                receipt = await client.produce(public_name(partition), "from the other build")
                expected[partition] += await records_of(client, partition, receipt.first_offset)
            copy = "history", "copy", ",".join(streams), location, GROUP, server
            done = await run_cute(prefix, *copy, "--trim-older-than=1ms")
            assert [each["records"] for each in done["streams"]] == [1] * len(expected)
            assert all(each["trimmed"] for each in done["streams"])
            assert before.items() < contents(location / "stream=logs").items()
            await run_cute(prefix, "history", "verify", location)
            for name, partitions in streams.items():
                await client.create_stream(f"new-{name}", partitions=partitions)
                options = ["--generation=1", "--generation=2"] if name == "recreated" else []
                options += ["--skip-gaps"] if name == "gapped" else []
                folder = location / f"stream={name}"
                await run_cute(prefix, "import", f"new-{name}", folder, server, *options)
            assert {name: await records_of(client, f"new-{name}") for name in expected} == expected
    finally:
        node.stop()


@pytest.mark.parametrize("version", sampled(VERSIONS, ["0.5.0", "0.6.0", "0.7.0", NEWEST]))
async def test_this_build_continues_the_history_of_a_release(version: str, tmp_path: Path) -> None:
    name = f"history-{version}"
    await check_continues(copied(name, tmp_path), facts_of(name), ())


async def test_newest_release_continues_the_history_of_this_build(tmp_path: Path) -> None:
    release = RELEASES[-1]
    kept, facts = await make(tmp_path, held_at_level(release.level, tmp_path / "held"))
    await check_continues(kept, facts, command_of(release))


async def test_builds_alternate_on_one_location_with_trims_and_expiry(tmp_path: Path) -> None:
    old, location = command_of(RELEASES[-1]), tmp_path / "history"
    node = ProcessCluster(tmp_path, 1, sites={"n1": Site("127.0.0.1", tmp_path, old)})
    copy = "history", "copy", "*", location, f"--server={node.urls[0]}", "--trim-older-than=1d"
    node.start()
    try:
        await node.leader()
        async with AsyncClient(node.urls) as client:
            for number, build in enumerate((old, (), old, ())):
                times = (10**12, int(time.time() - 2 * 86_400) * 1000)
                records = [Record(str(number), timestamp=ms) for ms in times]
                for name in ("logs", f"new-{number}"):
                    await client.produce(name, records, create=True)
                done = await run_cute(build, *copy)
                assert sum(each["trimmed"] for each in done["streams"]) == 4
                if not build:
                    await run_cute((), "history", "expire", location, "*", "--older-than=30d")
    finally:
        node.stop()
    assert [row.offset for row in rows_in(location, "logs")] == [1, 3, 5, 7]
    listed = await run_cute((), "history", "verify", location)
    assert listed == await run_cute(old, "history", "verify", location)
