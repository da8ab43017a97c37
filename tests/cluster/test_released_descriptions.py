"""Listings and descriptions have one form with a released node, and at its feature level."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

from cute_logger import Client, PartitionRequired
from cute_logger.testing.cluster import ProcessCluster, Site
from support.builds import command_of
from support.releases import BY_VERSION, NEWEST


@pytest.fixture(params=["released", "held"])
def log(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Client]:
    if request.param == "released":
        site = Site("127.0.0.1", tmp_path, command_of(BY_VERSION[NEWEST]))
        cluster = ProcessCluster(tmp_path, 1, sites={"n1": site})
    else:
        cluster = ProcessCluster(tmp_path, 1, ("--feature-level-max=10",))
    cluster.start()
    try:
        asyncio.run(cluster.leader())
        with Client(cluster.urls[0]) as client:
            assert client.cluster().feature_level == 10
            yield client
    finally:
        cluster.stop()


def test_names_and_totals(log: Client) -> None:
    log.create_stream("t-plain")
    assert log.create_stream("t", partitions=2).records == 0
    log.produce("t@0", "a")
    log.produce("t@1", ["b", "c"])
    listed = log.streams("t*")
    assert [(it.name, it.records) for it in listed] == [("t-plain", 0), ("t@0", 1), ("t@1", 2)]
    assert [log.stream(name).name for name in ("t@0", "t-plain@0")] == ["t@0", "t-plain"]
    for info in log.stream("t"), log.alter_stream("t", partitions=3):
        assert (info.name, info.records) == ("t", 3)
        assert info.bytes == sum(each.bytes for each in listed)
        with pytest.raises(PartitionRequired, match="t@0"):
            _ = info.high_watermark
