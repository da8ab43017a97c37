"""The simulator notices a wrong step of Raft at once, before it has done damage."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from campaigns.explorer.bugs import BUGS, planted
from cute_logger.replication.raft.messages import Alive, AppendReply
from cute_logger.testing.sim.engine.checks.lemmas import Lemmas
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


@pytest.mark.parametrize(("later_term", "sent_at"), [(2, 3.0), (1, 0.5)], ids=["newer", "delayed"])
def test_confirmation_outlasts_its_senders_next_message(later_term: int, sent_at: float) -> None:
    """An `Alive` of a newer term deposes no leader, which may still count the earlier reply."""
    voters = {name: f"disk of {name}" for name in ("n0", "n1", "n2", "n3", "n4")}
    members = SimpleNamespace(newest=SimpleNamespace(voters=lambda: voters))
    leader = SimpleNamespace(node_id="n0", is_leader=True, term=lambda: 1, members=members)
    violations = []
    lemmas = Lemmas(lambda kind, _: violations.append(kind))
    reply = AppendReply(1, 1, 1, success=True)

    lemmas.on_received("n0", voters["n1"], reply, sent_at=2.0)
    lemmas.on_received("n0", voters["n1"], Alive(later_term), sent_at)
    lemmas.on_received("n0", voters["n2"], reply, sent_at=2.0)
    lemmas.on_read_index(leader, began_at=1.0, now=4.0)
    assert violations == []
    lemmas.on_read_index(leader, began_at=2.5, now=4.0)
    assert violations == ["read is not confirmed"]
