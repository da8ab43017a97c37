"""A learner with `keep_readers` keeps its site's readers while it catches up."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, aclosing, asynccontextmanager
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Any

import pytest

from cute_logger.client import AsyncClient, SessionLost, UnknownStream
from cute_logger.client.internal import caller_of
from cute_logger.client.tail import tail
from cute_logger.client.transport import endpoints
from cute_logger.client.transport.endpoints import BEHIND_MS
from cute_logger.client.transport.routing import leader_watch, site, site_watch
from cute_logger.commands.backup import create
from cute_logger.common.health.status import NodeInfo, member_of
from cute_logger.node.kafka import follower_reads
from cute_logger.replication.engine.health import reception
from support.command import cute_here
from support.kafka import kafka
from support.slow_proxy import PIECE_BYTES, SlowProxy
from support.tcp_proxy import Chunks, TcpProxy, read_chunks
from support.waiting import until

from .conftest import DEADLINE_S, Node, leading, node_config, serving
from .kafka.test_follower_reads import NOT_LEADER, fetch, fetch_at

pytestmark = pytest.mark.slow

DELAY_S = 0.4
QUIET_S = 1.5
"""Time in which a reader that had left the learner would get records from the voter."""


@pytest.fixture(autouse=True)
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a learner whose entries are withheld pass for one behind a slow link."""
    monkeypatch.setattr(reception, "STUCK_S", math.inf)
    monkeypatch.setattr(site_watch, "RESPONSE_S", DEADLINE_S)
    monkeypatch.setattr(site, "LEAVE_S", 0.1)


class FarProxy(TcpProxy):
    """The way from the second site's clients to the voter."""

    received = b""

    def intercept(self, client: Any, server: Any) -> tuple[Chunks, Chunks]:
        async def responses() -> Chunks:
            async for chunk in read_chunks(server):
                await asyncio.sleep(DELAY_S)
                self.received += chunk
                yield chunk

        return read_chunks(client), responses()


class Sites:
    """A far voter, and a nearby learner that gets entries only up to `last_index`."""

    def __init__(self, voter: Node, learner: Node, far: FarProxy) -> None:
        self.voter = voter
        self.learner = learner
        self.far = far
        self.urls = [far.url, learner.config.http_url]
        self.last_index = math.inf
        sender = voter.replica._engine.core._leadership.replicator
        entries = sender._sendable_entries
        sender._sendable_entries = lambda *args: [
            entry for entry in entries(*args) if entry.index <= self.last_index
        ]

    async def append(self, value: str) -> int:
        return (await self.voter.append("orders", value))["index"]

    def report(self, at: Node) -> NodeInfo:
        return member_of(at.replica.status.cluster(), "n2")

    async def fall_behind(self, *values: str) -> list[int]:
        """Append records that the learner does not get, and return their Raft indexes."""
        self.last_index = self.voter.replica.status.applied_index
        indexes = [await self.append(value) for value in values]
        await until(lambda: (self.report(self.learner).behind_ms or 0) >= BEHIND_MS)
        return indexes


@asynccontextmanager
async def two_sites(folder: Path, *, keep_readers: bool = True) -> AsyncIterator[Sites]:
    first = node_config(folder, keep_readers=keep_readers)
    second = node_config(folder, data=str(folder / "n2"), keep_readers=keep_readers)
    second = replace(second, id="n2", cluster={**first.cluster, "n2": second.raft}, join=True)
    async with (
        FarProxy(first.http) as far,
        leading(replace(first, http_advertise=far.url)) as voter,
        serving(second) as learner,
    ):
        await voter.prepare_to_grow()
        await learner.recover()
        await voter.create("orders")
        await voter.append("orders", "old")
        await voter.replica.members.add("n2", second.raft, "learner", timeout_s=DEADLINE_S)
        await until(lambda: learner.replica.status.is_standing_copy)
        sites = Sites(voter, learner, far)
        if keep_readers:
            await until(lambda: all(sites.report(at).is_receiving for at in (learner, voter)))
        yield sites


@pytest.fixture
async def sites(tmp_path: Path) -> AsyncIterator[Sites]:
    async with two_sites(tmp_path) as started:
        yield started


TAILS: dict[str, Callable[[AsyncClient], Any]] = {
    "tail": lambda log: aclosing(log.tail("orders", 0)),
    "filtered tail": lambda log: aclosing(log.tail("orders", 0, excludes="absent")),
    "tail_log": lambda log: aclosing(log.tail_log("orders")),
}
CONSUMERS: dict[str, Callable[[AsyncClient], Any]] = {
    "consume": lambda log: log.consume("orders", group="one"),
    "consume_log": lambda log: log.consume_log("orders", group="all"),
}


class Readers(AsyncExitStack):
    """Subscriptions, each with a client of its own, and the values that they have got."""

    def __init__(self, sites: Sites, kinds: dict[str, Any], **options: Any) -> None:
        super().__init__()
        self._sites = sites
        self._kinds = kinds
        self.clients = {kind: AsyncClient(sites.urls, **options) for kind in kinds}
        self.values: dict[str, list[str]] = {kind: [] for kind in kinds}

    async def __aenter__(self) -> Readers:
        group = await self.enter_async_context(asyncio.TaskGroup())
        for kind in self._kinds:
            self.callback(group.create_task(self._read(kind)).cancel)
        return self

    async def _read(self, kind: str) -> None:
        async with self.clients[kind] as log, self._kinds[kind](log) as records:
            async for record in records:
                self.values[kind].append(record.value.decode())

    async def expect(self, *values: str) -> None:
        await until(lambda: all(len(each) >= len(values) for each in self.values.values()))
        assert self.values == {kind: [*values] for kind in self._kinds}

    async def choose_learner(self) -> None:
        watches = [caller_of(log)._site for log in self.clients.values()]
        await until(lambda: all(each.learner_url == self._sites.urls[1] for each in watches))


async def test_learner_keeps_its_readers_and_new_ones_choose_it(sites: Sites) -> None:
    async with (
        Readers(sites, TAILS) as tails,
        Readers(sites, TAILS, read_from="followers") as routed,
        Readers(sites, CONSUMERS) as consumers,
    ):
        for readers in tails, routed, consumers:
            await readers.expect("old")
            await readers.choose_learner()
        await until(lambda: not sites.voter.context.readers)
        (first,) = await sites.fall_behind("late-1")
        async with Readers(sites, TAILS) as new:
            await new.expect("old")
            await sites.append("late-2")
            sites.last_index = first
            await asyncio.sleep(QUIET_S)
            for readers in tails, routed, new:
                await readers.expect("old", "late-1")
            sites.last_index = math.inf
            for readers in tails, routed, consumers, new:
                await readers.expect("old", "late-1", "late-2")
    assert b"late-2" not in sites.far.received


async def test_readers_leave_a_learner_that_gets_nothing_and_return(
    sites: Sites, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Readers(sites, TAILS | CONSUMERS) as readers:
        await readers.expect("old")
        await readers.choose_learner()
        monkeypatch.setattr(reception, "STUCK_S", 0.1)
        await sites.fall_behind("far")
        await readers.expect("old", "far")

        monkeypatch.setattr(reception, "STUCK_S", math.inf)
        await readers.choose_learner()
        await until(lambda: not sites.voter.context.readers)
        await sites.append("returned")
        await asyncio.sleep(QUIET_S)
        await readers.expect("old", "far")
        sites.last_index = math.inf
        await readers.expect("old", "far", "returned")
    assert b"returned" not in sites.far.received


async def test_readers_stay_while_the_link_is_down_and_leave_if_only_the_learner_is_cut_off(
    sites: Sites, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(tail, "LAG_MS_MAX", 0)
    async with Readers(sites, TAILS) as readers:
        await readers.expect("old")
        await readers.choose_learner()
        await until(lambda: not sites.voter.context.readers)
        await sites.far.stop()
        monkeypatch.setattr(sites.voter.replica._engine.core.gate, "post", lambda *_: None)
        await until(lambda: sites.report(sites.learner).is_receiving is False)
        await asyncio.sleep(QUIET_S)
        await readers.choose_learner()
        assert "retrying" not in caplog.text

        await sites.far.start()
        await sites.append("far")
        await readers.expect("old", "far")


async def test_restarted_learner_is_receiving_during_the_leaders_first_message(
    tmp_path: Path,
) -> None:
    first = node_config(tmp_path)
    second = node_config(tmp_path, data=str(tmp_path / "n2"), keep_readers=True)
    async with SlowProxy(second.raft) as link, leading(first) as voter:
        await voter.prepare_to_grow()
        address = link.host, link.port
        second = replace(second, id="n2", cluster={**first.cluster, "n2": address}, join=True)
        async with serving(second) as learner:
            await learner.recover()
            await voter.replica.members.add("n2", address, "learner", timeout_s=DEADLINE_S)
            await until(lambda: learner.replica.status.keeps_readers_now)
        await link.stop()
        async with AsyncClient(first.http_url, timeout=DEADLINE_S) as log:
            await log.produce("orders", Random(0).randbytes(900_000), create=True)

        link.bytes_per_s = 10 * PIECE_BYTES
        async with serving(second) as learner:
            await learner.recover()
            await link.start()
            await until(lambda: learner.replica.status.keeps_readers_now)
            assert learner.replica.status.leader_id is None, "the message is still arriving"


async def test_readers_leave_a_learner_that_stops(sites: Sites) -> None:
    async with Readers(sites, TAILS) as readers:
        await readers.expect("old")
        await readers.choose_learner()
        await sites.learner.server.close()
        await sites.append("far")
        await readers.expect("old", "far")


async def test_subscription_waits_for_its_session_while_other_reads_leave(sites: Sites) -> None:
    await sites.fall_behind("late")
    await sites.voter.create("new")
    await sites.voter.append("new", "unknown to the learner")
    async with AsyncClient(sites.urls) as log, aclosing(log.tail("new")) as records:
        assert (await anext(records)).value == b"unknown to the learner"
    async with Readers(sites, TAILS, read_from="leader") as at_leader:
        await at_leader.expect("old", "late")

    async with AsyncClient(sites.urls) as log, aclosing(log.tail_pages("orders", 0)) as pages:
        receipt = await log.produce("orders", "own")
        await until(lambda: caller_of(log)._site.learner_url)
        page = asyncio.ensure_future(anext(pages))
        for consistency in "local", "linearizable":
            assert len(await log.read("orders", consistency=consistency)) == 3
        await asyncio.sleep(QUIET_S)
        assert not page.done()
        sites.last_index = math.inf
        assert (await page).index >= receipt.index

        with pytest.raises(UnknownStream):
            await anext(log.tail("missing"))
        with pytest.raises(SessionLost):
            await anext(log.tail("orders", after=10**9))


async def test_subscriptions_leave_a_learner_that_falls_behind_without_the_setting(
    tmp_path: Path,
) -> None:
    async with two_sites(tmp_path, keep_readers=False) as sites:
        sites.urls.reverse()
        async with Readers(sites, TAILS | CONSUMERS) as readers:
            await readers.expect("old")
            await until(lambda: not sites.voter.context.readers)
            await sites.fall_behind("late")
            await readers.expect("old", "late")


async def test_pushed_reader_leaves_a_learner_that_lacks_its_own_write(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(endpoints, "LEARN_S", math.inf)  # no probe shows the lag
    async with two_sites(tmp_path, keep_readers=False) as sites:
        sites.urls.reverse()
        async with Readers(sites, {"tail_log": TAILS["tail_log"]}) as readers:
            await readers.expect("old")
            await asyncio.sleep(5 * QUIET_S)  # for the first probes, and the subscription
            sites.last_index = sites.voter.replica.status.applied_index
            await readers.clients["tail_log"].produce("orders", "own")
            await readers.expect("old", "own")


async def test_readers_leave_without_the_setting_and_the_finding_names_it(tmp_path: Path) -> None:
    async with two_sites(tmp_path, keep_readers=False) as sites:
        await sites.fall_behind("late")
        sites.urls.reverse()
        async with Readers(sites, TAILS | CONSUMERS) as readers:
            await readers.expect("old", "late")
        assert (await fetch_at(sites.voter, "n2"))["replica"] == -1
        assert (await fetch_at(sites.learner, "n2"))["error"] == NOT_LEADER

        status = sites.voter.replica.status
        view = status.cluster()
        for changes, is_named in (
            ({}, True),
            ({"keeps_readers": True}, False),
            ({"role": "voter"}, False),
        ):
            lagging = replace(view.nodes[1], behind_ms=600_000, **changes)
            findings = status.assess(replace(view, nodes=[view.nodes[0], lagging])).findings
            (behind,) = [each for each in findings if each.code == "behind"]
            assert ("`keep_readers`" in behind.reason) is is_named


async def test_search_for_a_learner_does_not_choose_the_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(leader_watch, "DISCOVERY_S", DEADLINE_S)
    async with (
        leading(node_config(tmp_path / "first")) as first,
        leading(node_config(tmp_path / "other")) as other,
        FarProxy(first.config.http) as far,
    ):
        for node, value in (first, "first"), (other, "other"):
            await node.create("orders")
            await node.append("orders", value)
        for subscribe in TAILS.values():
            client = AsyncClient([far.url, other.config.http_url], read_from="followers")
            async with client as log, subscribe(log) as records:
                assert (await anext(records)).value == b"first"


async def test_backup_reads_at_the_given_learner_only_while_that_is_current(
    sites: Sites, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(create, "IDENTIFY_S", DEADLINE_S)
    monkeypatch.setattr(create, "FSYNC_SLOW_MS", math.inf)

    async def crosses_link(folder: str) -> bool:
        async with TcpProxy(sites.learner.config.http) as alias:
            done = await cute_here(
                "backup", "create", str(tmp_path / folder), "--server", alias.url
            )
        assert done.code == 0, done.stderr
        return b"backed up" in sites.far.received

    await sites.learner.read("orders", after=await sites.append("backed up"))
    assert not await crosses_link("current")
    await sites.fall_behind("late")
    assert await crosses_link("lagging")


async def test_voter_ignores_the_setting(sites: Sites) -> None:
    def reports() -> list[tuple[bool | None, bool | None]]:
        nodes = sites.voter.replica.status.cluster().nodes
        return [(node.keeps_readers, node.is_receiving) for node in nodes]

    await until(lambda: reports() == [(False, None), (True, True)])
    members = sites.voter.replica.members
    await members.add("n2", sites.learner.config.raft, "voter", timeout_s=DEADLINE_S)
    await until(lambda: reports() == [(False, None)] * 2)


async def test_kafka_consumers_stay_while_the_learner_receives(
    sites: Sites, monkeypatch: pytest.MonkeyPatch
) -> None:
    voter, learner = sites.voter, sites.learner
    epoch = voter.server.broker.topics.leader_epoch("orders")
    async with kafka(learner.config.http) as without_epochs:
        assert (await fetch(without_epochs, "n2", wait_ms=60_000))["records"]
        first, _ = await sites.fall_behind("late-1", "late-2")
        assert (await fetch_at(voter, "n2", 0, epoch))["replica"] == 2
        assert (await fetch_at(learner, "n2", 0, epoch))["records"]
        ahead = await fetch_at(learner, "n2", 3, epoch)
        assert (ahead["error"], ahead["replica"], ahead["high_watermark"]) == (0, -1, -1)
        assert (await fetch_at(learner, "elsewhere", 0, epoch))["error"] == NOT_LEADER
        sites.last_index = first
        assert b"late-1" in bytes((await fetch(without_epochs, "n2", 1, wait_ms=60_000))["records"])

    monkeypatch.setattr(reception, "STUCK_S", 0.1)
    await until(lambda: sites.report(voter).is_receiving is False)
    assert (await fetch_at(learner, "n2", 2, epoch))["error"] == NOT_LEADER
    assert (await fetch_at(voter, "n2", 2, epoch))["records"]

    monkeypatch.setattr(reception, "STUCK_S", math.inf)
    await until(lambda: sites.report(voter).is_receiving)
    assert (await fetch_at(voter, "n2", 3, epoch))["replica"] == 2
    async with kafka(voter.config.http, "kafka-python") as forgetful:
        responses = [await fetch(forgetful, "n2", 3, epoch) for _ in range(3)]
        advice = [(each["error"], each["replica"]) for each in responses]
        assert advice == [(0, 2), (NOT_LEADER, -1), (0, 2)], "it has to refresh its metadata"
    monkeypatch.setattr(follower_reads, "LAG_S", DEADLINE_S)
    sites.last_index = math.inf
    await until(lambda: not learner.server.broker.follower_reads.is_catching_up)
    assert (await fetch_at(learner, "n2", 99, epoch))["error"] == NOT_LEADER


async def test_kafka_consumer_of_a_recreated_topic_gets_no_record_of_the_old_one(
    sites: Sites,
) -> None:
    voter, address = sites.voter, sites.learner.config.http
    await sites.fall_behind("late")
    await voter.replica.writes.delete_stream("orders", timeout_s=DEADLINE_S)
    await voter.create("orders")
    await sites.append("recreated")
    epoch = voter.server.broker.topics.leader_epoch("orders")
    async with kafka(address) as with_epochs, kafka(address) as without_epochs:
        consumers = (with_epochs, epoch), (without_epochs, -1)
        for end, sent in consumers:
            held = await fetch(end, "n2", 0, sent)
            assert (held["error"], held["replica"], len(held["records"])) == (0, -1, 0)
        sites.last_index = math.inf
        await sites.learner.read("orders", consistency="linearizable")
        for end, sent in consumers:
            assert b"recreated" in bytes((await fetch(end, "n2", 0, sent, 60_000))["records"])
