"""The probes that find followers for reads, and that end reads at a lagging one."""

from __future__ import annotations

import asyncio
import weakref
from collections.abc import AsyncIterator
from time import monotonic

import pytest

from cute_logger.client.models.cluster import ClusterInfo
from cute_logger.client.transport.caller import ClusterCaller
from cute_logger.client.transport.calls.retry import Attempts
from cute_logger.client.transport.calls.session import Session
from cute_logger.client.transport.endpoints import Endpoints, Probe
from cute_logger.client.transport.links.lifetime import Lifetime
from cute_logger.client.transport.routing import leader_watch
from cute_logger.client.transport.routing.leader_watch import LeaderWatch, Waiting, probe_from
from cute_logger.client.transport.routing.selection import (
    candidates,
)
from support.routing import (
    MEMBERS,
    N1,
    N2,
    N3,
    READ,
    ScriptedCalls,
    ok,
    topology,
    view,
)
from support.waiting import DEADLINE_S, until


class Probed:
    """A leader watch whose probes get `views`. The session token is 5, and n2 lags."""

    def __init__(self, endpoints: Endpoints) -> None:
        self.endpoints = endpoints
        self.views = {N1: view("n1", 7), N2: view("n2", 4), N3: view("n3", 7)}
        self.reasons: list[str] = []
        self.watch = LeaderWatch(
            endpoints, self._ask, lambda info: None, Lifetime(), Session(index=5)
        )

    async def _ask(self, node: str, timeout_s: float) -> ClusterInfo:
        if node not in self.views:
            raise ConnectionError
        return self.views[node]

    def read_at_n2(self, index: int, age_s: float = 0.0) -> Waiting:
        """Begin a read whose response is not due during the test."""
        waiting = Waiting(N2, monotonic() + 3600, 1, False, self.reasons.append, is_held=True)
        self.watch.watch_for_lag(waiting, index, monotonic() - age_s)
        self.watch.begin(waiting)
        return waiting

    async def probe(self, *nodes: str) -> None:
        for node in nodes:
            await until(lambda: not self.watch._asking)
            self.watch.check_node(node)
            await self.watch._asking[node]


@pytest.fixture
async def probed(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Probed]:
    monkeypatch.setattr(leader_watch, "POLL_CHECK_S", 3600)
    made = Probed(topology("followers"))
    monkeypatch.setattr(made.endpoints, "urls_to_probe", lambda now: [])
    yield made
    await made.watch.close()


@pytest.mark.parametrize("index", [5, 7], ids=["own write", "write of another client"])
async def test_read_leaves_a_follower_that_lacks_a_committed_index(
    probed: Probed, index: int
) -> None:
    probed.read_at_n2(index)
    await until(lambda: probed.reasons)
    assert probed.reasons == [f"it has not applied index {index}"]


async def test_linearizable_read_needs_the_index_of_the_leader(probed: Probed) -> None:
    probed.read_at_n2(0).needs_leader_index = True
    await probed.probe(N2, N1)
    await until(lambda: probed.reasons)
    assert probed.reasons == ["it has not applied index 7"]


@pytest.mark.parametrize(
    ("index", "age_s"), [(4, 9), (5, -3600), (99, 9)], ids=["applied", "not yet late", "forged"]
)
async def test_read_stays_at_a_follower_that_is_not_late(
    probed: Probed, index: int, age_s: float
) -> None:
    waiting = probed.read_at_n2(index, age_s)
    probed.views[N3] = view("n3", 1)
    await probed.probe(N1, N2, N3)
    assert probed.reasons == []
    assert (waiting.committed_at is None) == (index == 99)


async def test_read_stays_at_the_only_fit_node(probed: Probed) -> None:
    for url in N1, N3:
        probed.endpoints.record_fitness(url, "stalled")
    probed.read_at_n2(5, age_s=9)
    await probed.probe(N2)
    assert probed.reasons == []


async def test_read_without_read_from_stays_at_a_lagging_node(probed: Probed) -> None:
    probed.endpoints.read_from = None
    probed.read_at_n2(5, age_s=9)
    await probed.probe(N2)
    assert probed.reasons == []


async def test_long_poll_leaves_a_silent_follower_early(
    probed: Probed, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(leader_watch, "POLL_CHECK_S", 0.01)
    del probed.views[N2]
    probed.views[N1] = view("n1", n2={"last_seen_ms": 500})
    probed.read_at_n2(0)
    await until(lambda: probed.reasons)
    assert probed.reasons == ["the leader has lost contact with it too"]


async def test_catching_up_takes_the_session_token_and_contact_with_the_leader(
    probed: Probed,
) -> None:
    probed.endpoints.exclude_from_reads(N2, monotonic() - 1)
    for info in view("n2", 4), view("n2", 5, n1={"last_seen_ms": 500}), view("n2", 5):
        assert probed.endpoints.is_excluded_from_reads(N2)
        probed.views[N2] = info
        await probed.probe(N2)
    assert not probed.endpoints.is_excluded_from_reads(N2)


async def test_doubted_node_becomes_unavailable_if_its_probe_fails(probed: Probed) -> None:
    del probed.views[N2]
    await probed.probe(N2)
    assert candidates(probed.endpoints) == [N1, N3]


def test_probe_has_the_facts_about_the_responding_node() -> None:
    state = {"drained": True, "behind_ms": 9}
    assert probe_from(view("n3", 4, n2=state), 0.1, None) == Probe(0.1, "n3", 4)
    expected = Probe(0.1, "n2", 4, behind_ms=9, knows_no_leader=True, is_drained=True)
    assert probe_from(view("n2", 4, None, n2=state), 0.1, None) == expected


async def test_first_read_waits_for_discovery(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leader_watch, "DISCOVERY_S", DEADLINE_S)
    monkeypatch.setattr(leader_watch, "DISCOVERY_MARGIN_S", DEADLINE_S)
    caller = ClusterCaller(Endpoints([N1], read_from="followers"))
    views = {url: view(name) for name, url in MEMBERS.items()}
    caller._watch._ask = lambda node, timeout_s: asyncio.sleep(0, views[node])
    pool = caller._connections._http = ScriptedCalls(topology())
    pool.steps = [ok()]
    await caller.call(READ, Attempts(monotonic() + DEADLINE_S), str)
    await caller.close()
    assert pool.nodes in ([N2], [N3])
    assert not caller._watch.needs_discovery


def silent_read(probed: Probed, silent_s: float, latency_s: float) -> Waiting:
    """Begin a read at n2, which gets a slow view of n1 after `silent_s`, and then no other."""
    probed.views.clear()
    now = monotonic()
    waiting = Waiting(N2, now - silent_s, 1, False, probed.reasons.append)
    probed.watch.begin(waiting)
    probed.watch._abandon_stalled(leader_watch.View(N1, 1, N1, latency_s=latency_s), now)
    return waiting


async def test_slow_view_ends_a_silent_attempt_without_another_probe(probed: Probed) -> None:
    waiting = silent_read(probed, silent_s=1.2, latency_s=1.05)
    await until(lambda: probed.reasons)
    assert probed.reasons == ["no response for 1.3 s"]
    assert monotonic() - waiting.since >= 1.3


async def test_slow_view_counts_when_the_silence_is_as_long(probed: Probed) -> None:
    loop = asyncio.get_running_loop()
    before = loop.time()
    waiting = silent_read(probed, silent_s=2, latency_s=3002)
    probed.watch._abandon_stalled(leader_watch.View(N3, 1, N1, latency_s=9000), monotonic())
    assert before + 3000.25 < waiting.silence_timer.when() < loop.time() + 3000.3


async def test_slow_view_is_not_kept_early_in_a_silence(probed: Probed) -> None:
    assert silent_read(probed, silent_s=0.9, latency_s=1.05).silence_timer is None


async def test_slow_view_spares_an_attempt_whose_node_has_responded(probed: Probed) -> None:
    waiting = silent_read(probed, silent_s=1.2, latency_s=1.05)
    probed.watch._heard_at[N2] = monotonic()
    await until(lambda: asyncio.get_running_loop().time() > waiting.silence_timer.when() + 0.05)
    assert probed.reasons == []


async def test_ended_attempt_is_not_kept_by_a_timer(probed: Probed) -> None:
    waiting = silent_read(probed, silent_s=2, latency_s=3000)
    probed.watch._abandon_stalled(leader_watch.View(N3, 1, N1, latency_s=2000), monotonic())
    probed.watch.end(waiting)
    reference = weakref.ref(waiting)
    del waiting
    assert reference() is None
