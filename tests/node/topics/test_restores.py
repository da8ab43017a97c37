"""`cute backup restore-stream` puts each record back into its partition, whatever its key."""

from __future__ import annotations

import json

import pytest

from cute_logger.client import Record
from support.waiting import until

pytestmark = pytest.mark.slow


async def test_restore_keeps_partitions_groups_and_the_partitioner(log, shell, tmp_path) -> None:
    keys = [b"key-%d" % number for number in range(20)]
    await log.create_stream("t", partitions=3)
    for key in keys:
        await log.produce("t", "routed", key=key)
    await log.produce("t@0", [Record(b"misplaced", key) for key in keys])
    await log.alter_stream("t", {"cleanup.policy": "compact"})
    await log.commit_offset("g", "t@0", 2)
    before = [(each.stream, each.key, each.value) for each in await log.read("t")]
    for line in f"backup create {tmp_path}/backups", "stream rm t --yes":
        assert (await shell(line)).code == 0
    done = await shell(f"backup restore-stream {tmp_path}/backups t --json")
    assert done.code == 0, done.stderr
    assert json.loads(done.stdout)["groups"] == [
        {"group": "g", "stream": "t@0", "offset": 2, "open": []}
    ]
    records = await log.read("t", consistency="linearizable")
    assert sorted((each.stream, each.key, each.value) for each in records) == sorted(before)
    assert (await log.stream("t")).config["partitioner"] == "murmur2"

    async def is_found_split() -> bool:
        return (await log.cluster()).split_topics == {"t": "murmur2"}

    await until(is_found_split)
    assert (await shell("produce t --key key-0 --tombstone")).code == 0
