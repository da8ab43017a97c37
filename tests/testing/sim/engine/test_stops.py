"""The verdict of `cute cluster can-stop`, against what the stop does to a simulated cluster."""

from __future__ import annotations

from random import Random

import pytest

from cute_logger.commands.health.quorum import needs_views, stop_verdict
from support.extent import extent
from support.stops import Case, all_cases, rehearsal

SAMPLE_SIZE = 3
"""The number of cases for each cluster size."""


def is_wrongly_approved(case: Case, *, is_crash: bool) -> bool:
    with rehearsal(case, int(is_crash)) as cluster:
        if (probed := cluster.probe()) is None:
            return False
        status, index, views = probed
        verdict = stop_verdict(status, cluster.target.id, index, views)
        if not needs_views(status, cluster.target.id):
            assert stop_verdict(status, cluster.target.id, index).can_stop == verdict.can_stop
        heard = {peer for node in status.nodes for peer in node.links_ms or ()}
        # A node that no voter hears may stop even if appends fail already.
        if not verdict.can_stop or (cluster.target.id not in heard and not cluster.serves()):
            return False
        cluster.stop(is_crash=is_crash)
        return not cluster.serves()


@pytest.mark.parametrize(
    ("name", "can_stop"),
    [
        ("of3-drained2-low1-stop0", True),
        ("of3-cut12-stop0", False),
        ("of3-low1-low2-stop0", False),
        ("of4-cut01-cut12-full0-stop1", False),
        ("of5-full3-low2-stopped3-stop1", False),
        ("of5-low2-stopped3-stop1", True),
        ("of5-cut02-low3-stop1", True),
        ("of5-cut01-cut23-low4-stop0", True),
        ("of5-cut01-full1-low2-stop0", False),
    ],
)
def test_verdict_foretells_the_outcome(name: str, can_stop: bool) -> None:
    with rehearsal(Case.parse(name), 1) as cluster:
        status, index, views = cluster.probe()
        verdict = stop_verdict(status, cluster.target.id, index, views)
        cluster.stop(is_crash=True)
        assert (verdict.can_stop, cluster.serves()) == (can_stop, can_stop), verdict.reason


def test_leader_without_space_passes_over_voters_that_cannot_win_an_election() -> None:
    """The only undrained follower hears the leader alone."""
    case = Case.parse("of5-cut12-cut13-cut14-drained2-drained3-drained4-stop2")
    with rehearsal(case, 0) as cluster:
        status, _, _ = cluster.probe()
        cluster.fill_disk(0, "low")
        assert cluster.serves()
        assert cluster.probe()[0].term == status.term + 1


@pytest.mark.parametrize("voters", [3, 4, 5])
@pytest.mark.parametrize("part", range(extent(1, 20)))
def test_appends_succeed_after_every_approved_stop(voters: int, part: int) -> None:
    cases, random = all_cases(voters), Random(f"{voters} {part}")
    wrong = [
        str(case)
        for case in extent(random.sample(cases, SAMPLE_SIZE), cases[part::20])
        for is_crash in extent([random.random() < 0.5], [False, True])
        if is_wrongly_approved(case, is_crash=is_crash)
    ]
    assert wrong == []
