"""Probes that stay in flight after their time limit, and the rate of further ones."""

from __future__ import annotations

import asyncio
import random
import socket
import ssl
from collections.abc import AsyncIterator

import pytest

from cute_logger.client.transport import connecting, diagnosis, late_probes
from cute_logger.client.transport.caller import ClusterCaller
from cute_logger.client.transport.endpoints import Endpoints
from cute_logger.client.transport.late_probes import LateProbes, with_jitter
from support.routing import BALANCER, N1, N2, N3
from support.waiting import DEADLINE_S, until

NODES = [N1, N2, N3]


class Silent:
    """Late probes whose requests wait until the test ends them, and a clock that the test sets."""

    def __init__(self) -> None:
        self.now = 0.0
        self.requests: list[asyncio.Future] = []
        self.probes = LateProbes(self._ask, BALANCER.__eq__)

    def _ask(self, node: str, timeout_s: float) -> asyncio.Future:
        self.requests.append(asyncio.get_running_loop().create_future())
        return self.requests[-1]

    async def miss(self, *nodes: str) -> None:
        for node in nodes:
            with pytest.raises(ConnectionError):
                await self.probes.ask(node, 0.001)

    async def round(self, after_s: float, nodes=NODES, awaited=()) -> list[str]:
        """Let time pass, and return the nodes that are probed then, in vain."""
        self.now += after_s
        selected = self.probes.select(nodes, awaited, self.now)
        await self.miss(*selected)
        return selected

    async def respond(self, after_s: float) -> None:
        self.now += after_s
        next(each for each in self.requests if not each.done()).set_result(None)
        await until(lambda: not self.probes._requests)


@pytest.fixture
async def silent(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Silent]:
    made = Silent()
    monkeypatch.setattr(late_probes, "monotonic", lambda: made.now)
    yield made
    await made.probes.close()
    assert all(request.done() for request in made.requests)


async def test_only_the_second_late_probe_stays_in_flight(silent: Silent) -> None:
    await silent.miss(N1, N1, N1, N1)
    assert [request.cancelled() for request in silent.requests] == [True, False, True, True]


@pytest.mark.parametrize(("node", "count"), [(N1, 2), (BALANCER, 4)])
async def test_first_probes_follow_without_a_pause(silent: Silent, node: str, count: int) -> None:
    rounds = [await silent.round(1, [node]) for _ in range(count + 1)]
    assert rounds == [[node]] * count + [[]]


async def test_silent_nodes_have_their_own_period_and_then_take_turns(silent: Silent) -> None:
    await silent.miss(*NODES, *NODES)
    rounds = [await silent.round(1, awaited={N1}) for _ in range(12)]
    assert rounds[0::2] == [[]] * 6
    assert rounds[1::2] == [[N2, N3]] * 3 + [[N2], [N3], [N2]]


@pytest.mark.parametrize(("connected", "selected"), [(N1, []), (N2, []), (N3, [N1])])
async def test_connection_to_another_node_replaces_a_turn(
    silent: Silent, connected: str, selected: list[str]
) -> None:
    for node in NODES:
        silent.now += 0.1
        await silent.miss(*[node] * 5)
    silent.now += 10
    silent.probes.record_connection(connected)
    assert await silent.round(1) == selected


async def test_timely_response_ends_the_late_probe(silent: Silent) -> None:
    await silent.miss(N1, N1)
    asking = asyncio.create_task(silent.probes.ask(N1, DEADLINE_S))
    await until(lambda: len(silent.requests) == 3)
    silent.requests[2].set_result(None)
    await asking
    assert silent.requests[1].cancelled()
    assert await silent.round(0, [N1]) == [N1]


@pytest.mark.parametrize(("latency_s", "wait_s"), [(3, 6), (20, 10)])
async def test_slow_node_gets_no_further_probe_while_its_response_is_due(
    silent: Silent, latency_s: float, wait_s: float
) -> None:
    await silent.miss(N1)
    await silent.respond(after_s=latency_s)
    assert await silent.round(0, [N1]) == [N1]
    assert await silent.round(wait_s - 0.5, [N1]) == []
    assert await silent.round(0.5, [N1]) == [N1]


async def test_latency_of_an_earlier_fault_is_forgotten(silent: Silent) -> None:
    await silent.miss(N1)
    await silent.respond(after_s=15)
    assert await silent.round(3, [N1]) == [N1]
    assert await silent.round(1, [N1]) == [N1]


def test_jitter_leaves_the_programs_random_numbers_alone() -> None:
    state = random.getstate()
    times = {with_jitter(2.0) for _ in range(50)}
    assert len(times) > 1
    assert 1.7 <= min(times) <= max(times) <= 2.0
    assert random.getstate() == state


async def test_diagnosis_slows_down_only_while_all_its_probes_time_out(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    now, probed_at = 0.0, []

    async def time_out(*_: object) -> None:
        nonlocal now
        probed_at.append(now)
        now += 0.5
        raise ConnectionError

    monkeypatch.setattr(diagnosis, "monotonic", lambda: now)
    probes = diagnosis.Diagnosis(time_out)
    for at in (0, 0.5, 1.5, 2.0, 60, 60.5):
        now = at
        probes.poll(BALANCER)
        await until(lambda: not probes._probes)
    assert probed_at == [0, 0.5, 2.0, 60, 60.5]


async def test_only_a_patient_probe_outlasts_the_limit_of_a_handshake(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The kernel accepts the connections, and nothing responds."""
    monkeypatch.setattr(connecting, "CONNECT_TIMEOUT_S", 0.2)
    with socket.create_server(("127.0.0.1", 0)) as node:
        url = f"https://127.0.0.1:{node.getsockname()[1]}"
        caller = ClusterCaller(Endpoints(url), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
        probes = caller._watch.late_probes
        while not probes._requests:  # on a busy machine, even TCP can miss the limit
            with pytest.raises(ConnectionError):
                await probes.ask(url, 0.4)
        for _ in range(2):
            with pytest.raises(ConnectionError, match="timed out"):
                await caller.fetch_cluster_view(url, DEADLINE_S)
        assert len(probes._requests) == 1
        await caller.close()
        assert not probes._requests
