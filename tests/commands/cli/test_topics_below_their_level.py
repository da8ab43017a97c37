"""Commands on a topic while nodes still take its name for the first partition."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator

import pytest

from cute_logger.client import AsyncClient, Record
from cute_logger.history import AsyncHistoryClient
from cute_logger.testing.cluster import ProcessCluster, Site
from support.builds import command_of, held_at_level
from support.releases import BY_VERSION

pytestmark = pytest.mark.slow

NAMES = ["t@0", "t@1", "t@2"]


@pytest.fixture(scope="module", params=["level 9", "0.16.0"])
def real_node(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[ProcessCluster]:
    folder = tmp_path_factory.mktemp("topics")
    if request.param == "level 9":
        prefix = held_at_level(9, folder / "build")
    else:
        prefix = command_of(BY_VERSION[request.param])
    node = ProcessCluster(folder, 1, sites={"n1": Site("127.0.0.1", folder, prefix)})
    node.start()
    try:
        asyncio.run(node.leader())
        yield node
    finally:
        node.stop()


@pytest.fixture(autouse=True)
async def topic(client: AsyncClient) -> None:
    """Each partition has two old records of one key; the group `g` has read one in the first."""
    await client.create_stream("t", partitions=3)
    for name in NAMES:
        await client.produce(name, [Record(name, "k", timestamp="-9d")] * 2)
    await client.commit_offset("g", "t@0", 1)


async def test_reads_cover_the_topic(shell) -> None:
    assert (await shell("index create t by-key key")).code == 0
    for line in "read t", "search t by-key=k", "search t by-key --prefix k":
        lines = (await shell(f"{line} --json")).stdout.splitlines()
        assert sorted(json.loads(each)["stream"] for each in lines) == sorted(NAMES * 2), line
    assert (await shell("get t k")).stdout == b"t@2\n"
    for line in "read t@0", "search t@0 by-key=k":
        assert (await shell(line)).stdout == b"t@0\n" * 2, line


async def test_offsets_are_refused_and_times_cover_the_topic(client, shell) -> None:
    for line in "group commit g t 2", "stream trim t --before 1", "group dismiss t 0":
        done = await shell(line)
        assert (done.code, "t@0" in done.stderr) == (1, True), line
    assert "skips 1 unread record of t@0" in (await shell("group commit g latest --all")).stderr
    assert (await shell("group commit g t earliest")).code == 0
    assert [each.offset for each in (await client.group("g")).streams] == [0, 0, 0]
    trimmed = json.loads((await shell("stream trim t --before latest --yes --json")).stdout)
    assert trimmed["log_start_offsets"] == dict.fromkeys(NAMES, 2)


async def test_keys_are_routed_only_on_request(client, shell) -> None:
    hashed = await client.partition("t", "k")
    for option, expected in ("", "t@0"), ("--by-key", hashed):
        done = await shell(f"produce t --key k --value v --json {option}")
        assert json.loads(done.stdout)["stream"] == expected
    assert hashed != "t@0"


async def test_history_trims_and_replays_the_topic(client, shell, url, tmp_path) -> None:
    before = [(each.stream, each.offset) for each in await client.read("t")]
    done = await shell(f"history copy t {tmp_path} --trim-older-than 1d")
    assert done.code == 0, done.stderr
    assert [each.log_start_offset for each in await client.streams("t")] == [1, 0, 0]
    async with AsyncHistoryClient(tmp_path, url, strict=True) as replay:
        assert [(each.stream, each.offset) for each in await replay.read("t", key="k")] == before
