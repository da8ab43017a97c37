"""The sweep of expired idempotency keys from quiet streams."""

from __future__ import annotations

from typing import Any

import pytest

from cute_logger.replication.config import Limits
from cute_logger.replication.engine.upkeep import key_expiry
from cute_logger.replication.state.commands import AlterStream, CreateStream, ExpireKeys
from cute_logger.replication.state.stream import DEDUPE_WINDOW_MS as DAY_MS
from support.group_feed import GroupFeed
from support.replicas import DEADLINE_S, MakeCluster, append_of
from support.waiting import until

pytestmark = pytest.mark.slow


class Swept(GroupFeed):
    def __init__(self) -> None:
        super().__init__()
        self._proposed: list[Any] = []
        self._expiry = key_expiry.KeyExpiry(self.machine, lambda *call: self._proposed.append(call))

    def sweep_after(self, passed_ms: int) -> list[list[str]]:
        """Let time pass and apply a whole sweep; return the streams of each command."""
        self.now += passed_ms
        steps = []
        while True:
            for _ in range(2):
                self._expiry.scan(self.now)
                self._expiry.poll()
            if not self._proposed:
                return steps
            command, _, then = self._proposed.pop()
            assert not self._proposed, "one command is in flight at a time"
            then(self(command))
            steps.append(command.streams)


def test_sweep_keeps_a_key_to_the_end_of_its_window() -> None:
    feed = Swept()
    feed.append(b"x", key="old")
    feed.now += DAY_MS // 2
    feed.append(b"x", key="new")
    assert feed.sweep_after(DAY_MS // 2) == feed.sweep_after(1) == []
    assert feed.sweep_after(DAY_MS // 2 - 1) == [["s"]]
    assert len(feed.machine.streams["s"].keys) == 1
    assert feed.append(b"x", key="new").duplicate


@pytest.mark.parametrize("key", ["k", "job-1-s-0"])
def test_sweep_drops_the_keys_of_transactions(key: str) -> None:
    feed = Swept()
    feed.transact([feed.batch(b"x")], [], key=key)
    assert feed.sweep_after(DAY_MS) == []
    assert feed.sweep_after(DAY_MS) == [[]]
    assert [(each.dump(), each.weight) for each in feed.machine.transaction_tables] == [([], 0)] * 2


def test_commands_are_bounded_by_streams_and_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(key_expiry, "STEP_STREAMS", 2)
    monkeypatch.setattr(key_expiry, "STEP_KEYS", 3)
    feed = Swept()
    for name, keys in {"a": "klm", "b": "k", "c": "k", "d": "k"}.items():
        feed(CreateStream(name, {}, feed.now))
        feed(*(feed.batch(b"x", stream=name, key=key) for key in keys))
    assert feed.sweep_after(2 * DAY_MS) == [["a"], ["b", "c"], ["d"]]


def test_late_command_respects_a_raised_window_and_skips_a_deleted_stream() -> None:
    feed = Swept()
    feed.append(b"x", key="k")
    feed(AlterStream("s", {"dedupe.window.ms": 3 * DAY_MS}, feed.now))
    feed.now += 2 * DAY_MS
    assert feed(ExpireKeys(["deleted", "s"], feed.now)) is None
    assert feed.append(b"x", key="k").duplicate


async def test_every_node_of_an_idle_cluster_drops_expired_keys(make_cluster: MakeCluster) -> None:
    cluster = await make_cluster(limits=Limits(retention_period_s=0.05))
    leader = await cluster.leader()
    await leader.writes.create_stream("quiet", {"dedupe.window.ms": 200}, timeout_s=DEADLINE_S)
    append = append_of(b"x", stream="quiet", idempotency_key="k")
    receipt = await leader.writes.append(append, timeout_s=DEADLINE_S)
    for node in cluster.running.values():
        await node.reads.wait_applied(receipt.index, timeout_s=DEADLINE_S)
    streams = [node.reads.find("quiet") for node in cluster.running.values()]
    await until(lambda: not any(len(each.keys) for each in streams), "the sweep")
