"""The order in which a backup asks the nodes."""

from __future__ import annotations

import pytest

from cute_logger.client.models.cluster import ClusterInfo, NodeInfo
from cute_logger.commands.backup.create import preferred_nodes

SLOW = {"fsync_recent_ms": 3000}


@pytest.mark.parametrize(
    ("figures", "expected"),
    [
        (({}, {}, {}), "bc"),
        (({}, {"fsync_recent_ms": 20}, {}), "bc"),
        (({}, SLOW, {}), "ca"),
        (({}, {"fsync_p99_ms": 3000}, {}), "ca"),
        (({}, {"fsync_p99_ms": 3000, "fsync_recent_ms": 1}, {}), "bc"),
        (({}, {"disk_wait_ms": 3000}, {"files_wait_ms": 3000}), "a"),
        ((SLOW, SLOW, SLOW), "bc"),
    ],
)
def test_markedly_slow_follower_is_not_preferred(figures: tuple, expected: str) -> None:
    nodes = [
        NodeInfo(name, name, None, "voter", state, 1, True, 0, **each)
        for name, state, each in zip("abc", ["leader", *["follower"] * 2], figures, strict=True)
    ]
    assert preferred_nodes(ClusterInfo("id", "a", "a", 1, 1, 1, nodes=nodes)) == [*expected]
