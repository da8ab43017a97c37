"""Reads by a topic's name and cursors, with a released node and at its feature level."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from cute_logger import Client, InvalidRequest, UnknownStream
from cute_logger.testing.cluster import ProcessCluster, Site
from support.builds import command_of
from support.releases import BY_VERSION, NEWEST


@pytest.fixture(params=["released", "held"])
def url(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[str]:
    if request.param == "released":
        site = Site("127.0.0.1", tmp_path, command_of(BY_VERSION[NEWEST]))
        cluster = ProcessCluster(tmp_path, 1, sites={"n1": site})
    else:
        cluster = ProcessCluster(tmp_path, 1, ("--feature-level-max=10",))
    cluster.start()
    try:
        asyncio.run(cluster.leader())
        yield cluster.urls[0]
    finally:
        cluster.stop()


def test_reads_work_and_only_a_topics_cursor_is_refused(url: str) -> None:
    with Client(url) as log, Client(url) as other:
        log.produce("t", [b"a", b"b"], create=True)
        cursor = log.read_page("t", limit=1).cursor
        assert [each.value for each in other.read_iter("t", cursor)] == [b"b"]
        with closing(log.tail("t", -1)) as tail:
            assert next(tail).value == b"b"
            log.alter_stream("t", partitions=2)
            log.produce("t@1", [b"c", b"d"])
            assert next(tail).value == b"c"
            assert [each.value for each in log.read("t", -3)] == [b"b", b"c", b"d"]
            assert len(log.read("t", 0)) == 4
            assert sum(len(page.records) for page in log.read_pages("t", page_records=1)) == 4
            with closing(log.tail_pages("t", -1)) as pages:
                assert next(pages).records[0].value == b"d"
            with pytest.raises(InvalidRequest, match="feature level 11"):
                next(log.read_iter("t", cursor))
            other.delete_stream("t")
            other.create_stream("t", partitions=2)
            other.produce("t@1", b"successor")
            assert next(tail).value == b"d"
            with pytest.raises(UnknownStream):
                next(tail)
        assert [each.value for each in log.read("t", 0)] == [b"successor"]
        other.delete_stream("t")
        other.produce("t", b"plain", create=True)
        assert [(each.value, each.stream) for each in log.read("t")] == [(b"plain", None)]
