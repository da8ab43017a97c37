"""The data folder of any release opens with all of its contents.

The newest release opens that of this build, as long as the feature level has not risen.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
from data_folders import busy, level_5, level_6, level_7, level_8, level_9, level_10

from cute_logger.client import AsyncClient
from cute_logger.replication.levels import NEWEST_LEVEL, TOKEN_MODES
from cute_logger.testing.cluster import ProcessCluster, Site
from support.builds import command_of, held_at_level
from support.data_folders import copied, facts_of
from support.extent import IS_WHOLE, sampled
from support.kafka import kafka
from support.releases import NEWEST, RELEASES

RECORDING_TOKEN_MODE = {f"release-{each}" for each in RELEASES if each.level >= TOKEN_MODES}
"""The folders whose state says that tokens were turned off."""


@pytest.mark.parametrize(("name", "facts"), [("level-1", busy.facts), ("level-5", level_5.facts)])
async def test_earlier_data_folder_keeps_all_its_data(
    tmp_path: Path, name: str, facts: Callable[[AsyncClient], Awaitable[object]]
) -> None:
    node = ProcessCluster(tmp_path, 1)
    copied(name, tmp_path).rename(node.data_of("n1"))
    said = facts_of(name)
    if name == "level-5":
        await level_5.turn_tokens_off(node, said)
    node.start()
    try:
        await node.leader()
        async with AsyncClient(node.urls) as client:
            assert await facts(client) == said
            await busy.write(client, 20)
            assert (await client.cluster()).feature_level == NEWEST_LEVEL
    finally:
        node.stop()


@pytest.mark.parametrize(
    "name",
    sampled(
        ["level-6", *level_7.NAMES],
        [
            "level-6",
            "level-7",
            "release-0.6.0",
            "release-0.7.0",
            "release-0.8.0",
            f"release-{NEWEST}",
        ],
    ),
)
async def test_earlier_data_folder_keeps_its_indexes_kafka_groups_and_open_transaction(
    tmp_path: Path, name: str
) -> None:
    facts = level_6.facts if name == "level-6" else level_7.facts
    node = ProcessCluster(tmp_path, 1)
    copied(name, tmp_path).rename(node.data_of("n1"))
    kept = facts_of(name)
    if name not in RECORDING_TOKEN_MODE:
        await level_5.turn_tokens_off(node, kept["said"])
    await check_continues(node, kept, facts)


async def test_newest_release_opens_the_folder_of_a_killed_node_of_this_build(
    tmp_path: Path,
) -> None:
    release = RELEASES[-1]
    held = held_at_level(release.level, tmp_path / "held")
    folder, kept = await level_7.make(tmp_path, held, deletes_many=IS_WHOLE)
    site = Site("127.0.0.1", folder.parent, command_of(release))
    await check_continues(ProcessCluster(tmp_path, 1, sites={"n1": site}), kept, level_7.facts)


async def check_continues(
    node: ProcessCluster, kept: Any, facts: Callable[[AsyncClient], Awaitable[object]]
) -> None:
    """Start the node, compare its contents with `kept`, and continue what was in progress."""
    assert any((node.data_of("n1") / "indexes").rglob("data.mdb"))
    node.start()
    try:
        await node.leader()
        async with AsyncClient(node.urls) as client, kafka(("127.0.0.1", node.http["n1"])) as end:
            assert (await end.ask("Heartbeat", **kept["member"]))["error"] == 0
            assert await facts(client) == kept["said"]
            if "epoch" in kept:
                member = level_7.member_at(end)
                member.epoch = kept["epoch"]
                assert await member.commit("topic", 1) == 0
            if kept.get("digest"):
                build = node.sites["n1"].prefix
                await level_8.check_digest(kept["digest"], node.folder / "d", node.urls[0], build)
            if "evicted" in kept:
                await level_9.check(client, node.urls[0], kept["evicted"])
            for number in kept.get("level_10", ()):
                await level_10.check(client, number)
            found = await client.query("school", [("name", "eve")])  # 0.3.0's index is rebuilt
            assert [each.value for each in found.records] == [level_6.NAN_RECORD]
            await level_6.commit_large(end, kept["producer"])
            assert [each.value async for each in client.read_iter("open")] == level_6.LARGE
            await busy.write(client, 30)
    finally:
        node.stop()
