"""This client decodes the responses of real nodes of each earlier release."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from cute_logger import Client, ConditionFailed, NoMatch, Record, Refused, TxAppend, TxCommit
from cute_logger.testing.cluster import ProcessCluster, Site
from support.builds import (
    LEVEL_1,
    LEVEL_6,
    command_of,
)
from support.releases import NEWEST, Release, release_cases, releases


@pytest.fixture
def log(build: Release, tmp_path: Path) -> Iterator[Client]:
    site = Site("127.0.0.1", tmp_path, command_of(build))
    cluster = ProcessCluster(tmp_path, 1, sites={"n1": site})
    cluster.start()
    try:
        asyncio.run(cluster.leader())
        with Client(cluster.urls) as client:
            yield client
    finally:
        cluster.stop()


@pytest.mark.parametrize("build", release_cases(sample=["0.1.0", "0.3.0", "0.4.0", NEWEST]))
def test_client_decodes_responses_of_released_nodes(log: Client, build: Release) -> None:
    assert [node.id for node in log.cluster().nodes] == ["n1"]
    assert log.create_stream("s").name == "s"
    assert log.produce("s", b"a", key="k").first_offset == 0
    assert [record.value for record in log.read_page("s", limit=1).records] == [b"a"]
    assert "s" in [stream.name for stream in log.streams()]
    assert [stream.name for stream in log.streams("s*")] == ["s"]
    assert log.streams("other") == []

    assert log.create_index("s", "keys", "key").on == "key"
    assert [index.name for index in log.indexes("s")] == ["keys"]
    assert [record.value for record in log.search("s", "keys", eq="k")] == [b"a"]

    for call in (log.read, log.query, log.count, partial(log.search_page, index="keys", eq="k")):
        for filters in ({"where": "a=b"}, {"level": "error", "contains": "a"}):
            if build in releases(since="0.5.0"):
                found = call("s", **filters)
                assert not (found.total if call == log.count else getattr(found, "records", found))
                continue
            with pytest.raises(Refused) as refused:  # rather than return unfiltered records
                call("s", **filters)
            assert build != LEVEL_6 or "nodes of 0.5.0" in refused.value.__notes__[0]

    lease = log.lease("g", "s")
    assert log.commit_offset("g", "s", 0, lease=lease).lag == 1
    done = log.transact([TxAppend("s", b"b")], [TxCommit("g", "s", 1, lease)])
    assert (done.appends[0].first_offset, done.commits[0].offset) == (1, 1)
    assert [each.offset for group in log.groups() for each in group.streams] == [1]
    assert [group.name for group in log.groups("g*")] == ["g"]
    assert log.groups("other") == []

    if build != LEVEL_1:  # 0.1.0 has no jobs and no tokens
        with log.work("s", group="w") as worker, next(worker) as job:
            assert job.record.offset in [each.offset for each in log.jobs("s", "w")]
        assert log.create_token("t", "read", bytes_per_s=1000)
        assert [(each.bytes_per_s, each.requests_per_s) for each in log.tokens()] == [(1000, None)]
    assert log.trim("s", 1) == 1

    log.create_stream("orders")
    log.create_index("orders", "id", "value:/id")
    log.produce("orders", ['{"id": "7"}', '{"id": 8}'])
    for taken in ("7",) if build == LEVEL_1 else ("7", "8"):
        with pytest.raises(ConditionFailed):
            log.produce("orders", "{}", only_if=NoMatch("id", taken, -1))
    log.produce("orders", "{}", only_if=NoMatch("id", "9", -1))

    # Nodes before 0.4.0 do not filter by time, so the client does.
    log.create_stream("timed")
    log.produce("timed", [Record(b"", b"\xff", timestamp=ms) for ms in (1, 9, 2, 5, 1, 3)])
    for order, step in (("asc", 1), ("desc", -1)):
        for key in (None, b"\xff"):
            options = {"from_time": 2, "to_time": 9, "order": order, "key": key}
            found = log.read_iter("timed", page_records=1, **options)
            assert [record.offset for record in found] == [2, 3, 5][::step]
