"""The notes on `feature_level_max` claim a hold only if the level is known not to have risen."""

from __future__ import annotations

from dataclasses import replace

import pytest

from cute_logger.common.health.status import ClusterInfo, NodeInfo
from cute_logger.common.health.verdict import assess


def status_at(level: int, *, has_caught_up: bool = True, **held_levels: int) -> ClusterInfo:
    """Return the status of n1, which follows n2."""
    nodes = [
        NodeInfo(name, None, None, "voter", "", 9, True, 0, held_level=held_levels.get(name))
        for name in ("n1", "n2", "n3")
    ]
    nodes[0] = replace(nodes[0], has_caught_up=has_caught_up)
    return ClusterInfo("c", "n1", "n2", 1, 9, 9, level, nodes)


def test_one_note_names_all_members_that_hold_the_level() -> None:
    found = assess(status_at(10, n1=10, n3=10), 0)
    (note,) = found.notes
    assert (found.verdict, note.code) == ("fine", "level_held")
    assert note.reason.startswith("feature_level_max on n1, n3 holds the feature level at 10:")


def test_own_status_of_a_member_overrides_what_another_says_of_it() -> None:
    peers = [replace(status_at(10, n2=10), node="n2"), replace(status_at(10), node="n3")]
    (note,) = assess(status_at(10, n3=10), 0, peers).notes
    assert note.reason.startswith("feature_level_max on n2 holds")


def test_note_names_both_conditions_of_the_rise() -> None:
    """During a rollback, removing the setting does not complete the upgrade."""
    (note,) = assess(status_at(10, n3=10), 0).notes
    assert "only once all members run the new release without that setting" in note.reason


def test_setting_below_the_level_is_noted_as_having_no_effect() -> None:
    found = assess(status_at(11, n3=10), 0)
    (note,) = found.notes
    assert (found.verdict, note.code) == ("fine", "level_not_held")
    assert "on n3 has no effect, because the feature level is already 11" in note.reason


@pytest.mark.parametrize(
    "status",
    [status_at(10, has_caught_up=False, n1=10), replace(status_at(10, n1=10), leader=None)],
    ids=["catching up", "no leader"],
)
def test_node_that_may_have_missed_the_rise_claims_no_hold(status: ClusterInfo) -> None:
    assert "level_held" not in [note.code for note in assess(status, 0).notes]
