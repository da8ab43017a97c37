"""The simulator notices a wrong step of Raft at once, before it has done damage."""

from __future__ import annotations

import pytest

from campaigns.explorer.bugs import BUGS, planted
from cute_logger.testing.sim.engine.runner import simulate

SEEDS = 60


@pytest.mark.parametrize(
    ("bug", "mode", "kind"),
    [
        ("old-sole-voter", "growth", "term is not durable"),
        ("vote-before-fsync", "calm", "term is not durable"),
        ("read-needs-no-majority", "calm", "read is not confirmed"),
        ("earlier-reply-confirms", "calm", "read is not confirmed"),
        ("read-joins-a-request-in-flight", "calm", "read is not confirmed"),
    ],
)
def test_lemma_fails_at_the_wrong_step(bug: str, mode: str, kind: str) -> None:
    with planted(BUGS[bug]):
        runs = ((seed, simulate(mode, seed).violations) for seed in range(SEEDS))
        seed, violations = next((run for run in runs if run[1]), (None, []))
    assert [violation.kind for violation in violations[:1]] == [kind]
    assert simulate(mode, seed).violations == []
