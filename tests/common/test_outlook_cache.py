"""`may_fail` is computed again when a fact changes that it depends on, and only then."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from cute_logger.common.health.outlook import Outlook
from cute_logger.common.health.status import ClusterInfo, NodeInfo
from cute_logger.common.health.verdict import assess

NAMES = [f"n{number}" for number in range(1, 8)]


def may_fail(**changes: Any) -> int:
    """Assess seven voters, the last of which has `changes`."""
    nodes = [NodeInfo(name, None, None, "voter", "", 9, True, 0) for name in NAMES]
    nodes[-1] = replace(nodes[-1], **changes)
    return assess(ClusterInfo("c", "n1", "n1", 1, 9, 9, 7, nodes), 0).may_fail


def test_new_measurements_do_not_repeat_the_search(monkeypatch: pytest.MonkeyPatch) -> None:
    assert may_fail() == 3
    monkeypatch.delattr(Outlook, "why_appends_stop")
    assert may_fail(uptime_ms=60_000, match_index=10, links_ms=dict.fromkeys(NAMES, 1.5)) == 3


@pytest.mark.parametrize(
    "fault",
    [
        {"connected": False},
        {"disk_is_short": True, "disk_is_full": True},
        {"wal_wait_ms": 60_000},
        {"links_ms": {"n1": 1.0}},
        {"links_ms": dict.fromkeys(NAMES, 5_000.0) | {"n1": 1.0}},
    ],
)
def test_fault_and_recovery_count_at_once(fault: dict[str, Any]) -> None:
    assert [may_fail(), may_fail(**fault), may_fail()] == [3, 2, 3]
