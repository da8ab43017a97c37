"""Commands that change members succeed although leadership moves between their steps."""

from __future__ import annotations

import asyncio
import itertools
import json
from functools import partial
from types import SimpleNamespace

import pytest

from cute_logger.commands.cli.cluster.failback import _fetch_leader_status
from cute_logger.replication.api.members import Members
from cute_logger.replication.engine.health.handover import SLOW_DISK, Fault, Handover
from cute_logger.replication.engine.health.latencies import Latencies
from cute_logger.replication.errors import MembershipConflict, OutcomeUnknown
from support.command import cute_here
from support.waiting import until

from ....node.kafka.test_follower_reads import cut_off
from .test_site_commands import raft_of, roles_in


async def run(cluster, *words):
    servers = ",".join(node.config.http_url for node in cluster)
    done = await cute_here("cluster", *words, "--json", "--server", servers)
    assert done.code == 0, (words, done.stderr)
    return done


@pytest.mark.parametrize("moment", ["before", "after"])
async def test_leader_changes_at_every_step(cluster, monkeypatch, moment) -> None:
    propose, is_due = Members._propose_config, itertools.cycle((True, False))
    transfers = []

    async def propose_and_transfer(self, plan):
        interrupts = next(is_due)
        if interrupts and moment == "before":
            transfers.append(self._engine.hand_off_leadership(None))
        await propose(self, plan)
        if interrupts and moment == "after":
            transfers.append(self._engine.hand_off_leadership(None))

    monkeypatch.setattr(Members, "_propose_config", propose_and_transfer)
    members = {node.config.id: f"{node.config.id}={raft_of(node)}" for node in cluster}
    await run(cluster, "drain", "n1")
    await run(cluster, "undrain", "n1")
    for voters in (["n1", "n2"], ["n1", "n2", "n3"]):
        done = await run(cluster, "failback", ",".join(map(members.get, voters)))
        assert json.loads(done.stdout)["voters"] == voters
    kept, _, removed = cluster
    await run(cluster, "remove", removed.config.id)
    await until(lambda: removed.config.id not in roles_in(kept))
    assert sum(transfers) >= 4


async def test_repeated_removal_does_not_report_an_uncommitted_one_as_done(
    cluster, monkeypatch
) -> None:
    leader, needed, removed = cluster
    members, change = leader.replica.members, leader.replica._engine.change_members

    def change_without_a_majority(config):
        cut_off(cluster, needed, monkeypatch)
        change(config)

    monkeypatch.setattr(leader.replica._engine, "change_members", change_without_a_majority)
    monkeypatch.setattr(leader.replica._engine.core._raft.conf, "leaderFallbackTimeout", 600)
    first = asyncio.create_task(members.remove(removed.config.id, timeout_s=600))
    await until(lambda: removed.config.id not in roles_in(leader))
    first.cancel()
    await asyncio.wait([first])
    with pytest.raises(OutcomeUnknown):  # clients take UnknownMember for the success of a retry
        await members.remove(removed.config.id, timeout_s=0.1)


async def test_resent_change_joins_its_first_attempt(cluster) -> None:
    """A former leader forwards a request while its client sends it to the new leader, too."""
    members, other = cluster[0].replica.members, cluster[2].config
    for change in (
        partial(members.drain, other.id, is_drained=True),
        partial(members.add, other.id, other.raft, "learner"),
        partial(members.add, other.id, other.raft, "voter"),
        partial(members.remove, other.id),
    ):
        outcomes = await asyncio.gather(
            change(timeout_s=60), change(timeout_s=60), return_exceptions=True
        )
        assert not any(isinstance(each, MembershipConflict) for each in outcomes)
    assert other.id not in roles_in(cluster[0])


async def test_failback_waits_out_an_election_between_two_status_requests() -> None:
    leaders = iter(["n2", None, "n1"])

    async def cluster():
        return SimpleNamespace(node="n1", leader=next(leaders))

    assert (await _fetch_leader_status(SimpleNamespace(cluster=cluster), 60)).leader == "n1"


async def test_transfer_to_a_slow_node_warns_that_it_will_hand_back(cluster, monkeypatch) -> None:
    healthy, slow = (node.config.id for node in cluster[1:])

    def slowness(self, now, peers):
        return Fault(SLOW_DISK, 1.0, {}) if self._core.node_id == slow else None

    def is_reported(node):
        return any(each.handover_reason for each in node.replica.status.cluster().nodes)

    monkeypatch.setattr(Latencies, "may_exceed", lambda self, limit_s, now: True)
    monkeypatch.setattr(Handover, "_slowness", slowness)
    await until(lambda: all(map(is_reported, cluster)))
    assert (await run(cluster, "transfer", healthy)).stderr == ""
    done = await run(cluster, "transfer", slow)
    assert json.loads(done.stdout) == {"leader": slow}
    assert SLOW_DISK in done.stderr
    assert "`keep_slow_leader`" in done.stderr
