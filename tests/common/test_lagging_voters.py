"""A voter that is far behind lowers `may_fail`, and changes no verdict."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from cute_logger.commands.health.quorum import stop_verdict
from cute_logger.common.health.resources import BEHIND_MS
from cute_logger.common.health.status import ClusterInfo, NodeInfo
from cute_logger.common.health.verdict import assess

BEHIND = {"behind_ms": BEHIND_MS + 1, "match_index": 1}


def status_of(count: int, **changes: dict[str, Any]) -> ClusterInfo:
    """Return the status of the leader n1 of `count` voters; `changes` has fields by node."""
    names = [f"n{number}" for number in range(1, count + 1)]
    nodes = [NodeInfo(name, None, None, "voter", "", 9, True, 0) for name in names]
    nodes = [replace(node, **changes.get(node.id, {})) for node in nodes]
    return ClusterInfo("c", "n1", "n1", 1, 9, 9, 7, nodes)


@pytest.mark.parametrize(("count", "may_fail"), [(3, 0), (5, 1)])
def test_voter_that_is_behind_replaces_no_other(count: int, may_fail: int) -> None:
    found = assess(status_of(count, n3=BEHIND), 0)
    assert (found.verdict, found.may_fail) == ("attention", may_fail)


def test_shorter_lag_does_not_count() -> None:
    found = assess(status_of(3, n3={"behind_ms": BEHIND_MS}), 0)
    assert (found.verdict, found.may_fail) == ("fine", 1)


def test_lag_does_not_make_the_verdict_down() -> None:
    found = assess(status_of(3, n2={"wal_wait_ms": 60_000}, n3=BEHIND), 0)
    assert (found.verdict, found.may_fail) == ("attention", 0)


def test_can_stop_decides_by_its_own_test_write() -> None:
    status = status_of(3, n3=BEHIND)
    assert stop_verdict(status, "n3", 9).can_stop
    refusal = stop_verdict(status, "n2", 9)
    assert not refusal.can_stop
    assert refusal.reason.endswith("n3 has yet to catch up")
