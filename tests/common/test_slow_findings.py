"""A slow disk or round trip is blamed on the processor, or on the load, if a node can tell."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from cute_logger.common.health.status import ClusterInfo, NodeInfo
from cute_logger.common.health.verdict import Assessment, assess


def assessed(**changes: dict[str, Any]) -> Assessment:
    """Assess three nodes, of which n1 leads, with `changes` by node."""
    nodes = [NodeInfo(name, None, None, "voter", "", 9, True, 0) for name in ("n1", "n2", "n3")]
    nodes = [replace(node, **changes.get(node.id, {})) for node in nodes]
    return assess(ClusterInfo("c", "n1", "n1", 1, 9, 9, 7, nodes), 0)


@pytest.mark.parametrize(
    ("figure", "code"),
    [
        ("round_trip_ms", "slow_network"),
        ("fsync_p99_ms", "slow_disk"),
        ("fsync_recent_ms", "slow_disk"),
        ("disk_wait_ms", "hung_disk"),
        ("files_wait_ms", "slow_disk"),
    ],
)
@pytest.mark.parametrize(("delay_ms", "is_named"), [(None, False), (100, False), (500, True)])
def test_late_timers_name_the_processor_and_keep_the_code(
    figure: str, code: str, delay_ms: int | None, is_named: bool
) -> None:
    (found,) = assessed(n2={figure: 6_000, "timer_delay_ms": delay_ms}).findings
    assert (found.code, found.node) == (code, "n2")
    assert found.reason.startswith("n2 is short of CPU") == is_named


def test_leaders_processor_explains_a_round_trip_but_not_a_followers_disk() -> None:
    slow = {"round_trip_ms": 200, "fsync_p99_ms": 200}
    disk, network = assessed(n1={"timer_delay_ms": 150}, n2=slow).findings
    assert "CPU" not in disk.reason
    assert network.reason.startswith("n1 is short of CPU")


def test_starved_node_is_named_if_it_misses_a_peers_reports() -> None:
    settled = {"uptime_ms": 60_000, "has_caught_up": True}
    starved = settled | {"links_ms": {"n1": 1}, "timer_delay_ms": 500}
    (found,) = assessed(n2=starved, n3=settled).findings
    assert found.code == "link_down"
    assert found.reason.startswith("n2 is short of CPU")


@pytest.mark.parametrize("starved", ["n1", "n2"])
def test_full_links_name_a_lack_of_cpu_and_stay_a_note(starved: str) -> None:
    nodes = {"n1": {"links_are_full": True}, "n2": {"round_trip_ms": 300}}
    nodes[starved]["timer_delay_ms"] = 250
    found = assessed(**nodes)
    assert found.verdict == "fine"
    assert found.notes[0].reason.startswith(f"{starved} is short of CPU")


def test_full_links_are_a_note_and_blame_no_node() -> None:
    slow = {"round_trip_ms": 300}
    found = assessed(n1={"links_are_full": True}, n2=slow, n3=slow)
    assert (found.verdict, [note.code for note in found.notes]) == ("fine", ["links_full"])


THROTTLED = {"cpu_limit_millicores": 250, "cpu_throttled_percent": 87, "timer_delay_ms": 75}


def test_throttling_is_a_note_with_the_limit_and_the_share() -> None:
    found = assessed(n2=THROTTLED)
    (note,) = found.notes
    assert (found.verdict, note.code, note.node) == ("fine", "cpu_throttled", "n2")
    assert "CPU limit of 250m, and was throttled in 87% of the periods" in note.reason


def test_throttling_by_an_invisible_limit_names_no_figure() -> None:
    (note,) = assessed(n2=THROTTLED | {"cpu_limit_millicores": 0}).notes
    assert "n2 reaches a CPU limit outside its container, and was throttled in 87%" in note.reason


@pytest.mark.parametrize(
    "harmless",
    [{"cpu_throttled_percent": 9}, {"cpu_throttled_percent": None}, {"timer_delay_ms": 12}],
)
def test_rare_or_brief_throttling_is_no_note(harmless: dict[str, Any]) -> None:
    assert assessed(n2=THROTTLED | harmless).notes == []


def test_throttling_of_a_node_that_is_cut_off_is_noted_from_its_own_status() -> None:
    nodes = [NodeInfo(name, None, None, "voter", "", 9, True, 0) for name in ("n1", "n2", "n3")]
    cut_off = replace(nodes[1], connected=False)
    leaders = ClusterInfo("c", "n1", "n1", 1, 9, 9, 10, [nodes[0], cut_off, nodes[2]])
    own = replace(leaders, node="n2", nodes=[nodes[0], replace(nodes[1], **THROTTLED), nodes[2]])
    assert [(note.code, note.node) for note in assess(leaders, 0, [own]).notes] == [
        ("cpu_throttled", "n2")
    ]
