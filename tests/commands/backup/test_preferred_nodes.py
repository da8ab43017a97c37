"""The order in which a backup asks the nodes."""

from __future__ import annotations

from dataclasses import replace

import pytest

from cute_logger.client.models.cluster import ClusterInfo, NodeInfo
from cute_logger.commands.backup.create import avoided_learner, preferred_nodes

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


MEMBERS = {
    "a": NodeInfo("a", "a", None, "learner", "follower", 1, True, 0),
    "b": NodeInfo("b", "b", None, "voter", "leader", 1, True, 0),
    "c": NodeInfo("c", "c", None, "voter", "follower", 1, True, 0),
    "d": NodeInfo("d", "d", None, "voter", "follower", 1, True, 0),
}


@pytest.mark.parametrize(
    ("given", "changes", "expected"),
    [
        ({"a": "a"}, {}, "acd"),
        ({"x": "a"}, {}, "axcd"),
        ({"b": "b"}, {}, "cd"),
        ({"b": "b", "d": "d", "a": "a"}, {}, "dac"),
        ({"a": "a"}, {"a": {"behind_ms": 2000}}, "cd"),
        ({"a": "a"}, {"a": {"has_caught_up": False}}, "cd"),
        ({"a": "a"}, {"a": SLOW}, "cd"),
        ({"a": "a"}, {"b": {"connected": False}}, "cd"),
        ({"c": "c"}, {"c": {"behind_ms": 2000}}, "db"),
        ({"b": "b"}, {"c": {"role": "learner"}, "d": {"role": "learner"}}, "b"),
    ],
)
def test_given_node_serves_if_it_is_current_and_otherwise_a_voter(
    given: dict[str, str], changes: dict[str, dict], expected: str
) -> None:
    nodes = [replace(node, **changes.get(name, {})) for name, node in MEMBERS.items()]
    info = ClusterInfo("id", "a", "b", 1, 1, 1, nodes=nodes)
    assert preferred_nodes(info, given) == [*expected]
    assert avoided_learner(info, given) == ("a" if given == {"a": "a"} and changes else None)
