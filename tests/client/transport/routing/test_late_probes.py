"""Probes that stay in flight after their time limit, and the rate of further ones."""

from __future__ import annotations

import asyncio
import random
import socket
import ssl
from collections.abc import AsyncIterator

import pytest

from cute_logger.client.transport.caller import ClusterCaller
from cute_logger.client.transport.endpoints import Endpoints
from cute_logger.client.transport.links import connecting
from cute_logger.client.transport.links.http import HttpPool
from cute_logger.client.transport.routing import late_probes
from cute_logger.client.transport.routing.late_probes import LateProbes, with_jitter
from cute_logger.client.transport.silence import diagnosis
from support.routing import BALANCER, N1, N2, N3, topology
from support.scripted_node import ScriptedNode
from support.waiting import DEADLINE_S, until


class Silent:
    """Late probes whose requests wait until the test ends them, and a clock that the test sets."""

    def __init__(self) -> None:
        self.now = 0.0
        self.requests: list[asyncio.Future] = []
        self.reused: list[bool] = []
        self.endpoints = topology(given=[N1, N2, N3, BALANCER])
        self.probes = LateProbes(self.endpoints, self._ask)

    def _ask(self, node: str, timeout_s: float, reuses_connection: bool) -> asyncio.Future:
        self.reused.append(reuses_connection)
        self.requests.append(asyncio.get_running_loop().create_future())
        return self.requests[-1]

    async def miss(self, *nodes: str) -> None:
        for node in nodes:
            with pytest.raises(ConnectionError):
                await self.probes.ask(node, 0.001)

    async def probe(self, after_s: float, node: str = N1, awaited=(N2,)) -> bool:
        """Let time pass, and return whether `node` is probed then, in vain."""
        self.now += after_s
        is_due = node not in self.probes.spared_nodes(awaited, self.now)
        await self.miss(*[node] * is_due)
        return is_due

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
    assert silent.reused == [True, False, False, False]


@pytest.mark.parametrize(("node", "count"), [(N1, 2), (BALANCER, 4)])
async def test_first_probes_follow_without_a_pause(silent: Silent, node: str, count: int) -> None:
    probed = [await silent.probe(0, node) for _ in range(count + 1)]
    assert probed == [True] * count + [False]


@pytest.mark.parametrize(
    ("node", "is_direct", "awaited", "continues"),
    [
        (N1, True, [N2], False),
        (N1, False, [N2], True),
        (N1, False, [N1], False),
        (N1, False, [N1, N2], True),
        (BALANCER, True, [BALANCER], True),
    ],
)
async def test_further_probes_continue_only_where_a_response_may_be_lost(
    silent: Silent, node: str, is_direct: bool, awaited: list[str], continues: bool
) -> None:
    silent.endpoints.record_directness(node, is_direct=is_direct)
    await silent.miss(*[node] * 4)
    probed = [await silent.probe(0.5, node, awaited) for _ in range(20)]
    assert probed == [False, continues] * 10


async def test_node_is_probed_again_once_its_late_probe_has_failed(silent: Silent) -> None:
    silent.endpoints.record_directness(N1, is_direct=True)
    await silent.miss(N1, N1)
    silent.requests[1].set_exception(ConnectionError())
    await until(lambda: not silent.probes._requests)
    assert [await silent.probe(0), await silent.probe(1)] == [True, False]
    assert silent.reused == [True, False, False]


async def test_timely_response_ends_the_late_probe(silent: Silent) -> None:
    await silent.miss(N1, N1)
    asking = asyncio.create_task(silent.probes.ask(N1, DEADLINE_S))
    await until(lambda: len(silent.requests) == 3)
    silent.requests[2].set_result(None)
    await asking
    assert silent.requests[1].cancelled()
    assert await silent.probe(0)


@pytest.mark.parametrize(
    ("latencies_s", "idle_s", "wait_s"),
    [([4, 4], 0, 6), ([20, 2], 0, 3), ([20], 0, 0), ([4, 4], 3, 0)],
    ids=["slow", "faster again", "one pause", "an earlier fault"],
)
async def test_only_a_node_that_stays_slow_gets_time_for_its_response(
    silent: Silent, latencies_s: list[float], idle_s: float, wait_s: float
) -> None:
    for latency_s in latencies_s:
        await silent.miss(N1)
        await silent.respond(after_s=latency_s)
    assert await silent.probe(idle_s)
    waited_s = 0
    while not await silent.probe(0):
        silent.now += 1
        waited_s += 1
    assert waited_s == wait_s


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


@pytest.mark.real
async def test_only_a_patient_probe_outlasts_the_limit_of_a_handshake(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The kernel accepts the connections, and nothing responds."""
    monkeypatch.setattr(connecting, "CONNECT_TIMEOUT_S", 0.2)
    with socket.create_server(("127.0.0.1", 0)) as node:
        url = f"https://127.0.0.1:{node.getsockname()[1]}"
        caller = ClusterCaller(Endpoints(url), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
        probes = caller._watch._late
        while not probes._requests:  # on a busy machine, even TCP can miss the limit
            with pytest.raises(ConnectionError):
                await probes.ask(url, 0.4)
        for _ in range(2):
            with pytest.raises(ConnectionError, match="timed out"):
                await caller.fetch_cluster_view(url, DEADLINE_S)
        assert len(probes._requests) == 1
        await caller.close()
        assert not probes._requests


async def test_patient_probe_does_not_wait_for_a_silent_resolver(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(connecting, "CONNECT_TIMEOUT_S", 0.01)
    monkeypatch.setattr(connecting, "_resolve_host", lambda *_: asyncio.Event().wait())
    opening = asyncio.create_task(
        connecting.connect_protocol(asyncio.Protocol, "n1", 1, None, is_patient=True)
    )
    await until(opening.done)
    assert isinstance(opening.exception(), TimeoutError)


@pytest.mark.skipif(not hasattr(socket, "TCP_USER_TIMEOUT"), reason="needs TCP_USER_TIMEOUT")
async def test_unacknowledged_bytes_end_only_a_patient_probe(node: ScriptedNode) -> None:
    pool = HttpPool()

    def limits_ms() -> list[int]:
        sockets = [each._transport.get_extra_info("socket") for each in pool._open]
        return [each.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) for each in sockets]

    node.freeze()
    options = {"headers": {}, "body": None, "timeout_s": DEADLINE_S, "is_patient": True}
    probe = asyncio.create_task(pool.request("GET", node.url, "/v1/cluster", **options))
    await until(limits_ms)
    assert limits_ms() == [connecting.UNACKNOWLEDGED_MS]
    node.thaw()
    await probe
    assert limits_ms() == [0]  # an upload may get the connection next
    await pool.close()


async def test_slow_node_gets_its_time_only_once_in_a_fault(silent: Silent) -> None:
    for _ in range(2):
        await silent.miss(N1)
        await silent.respond(after_s=4)
    assert [await silent.probe(after_s) for after_s in (0, 5, 1, 1)] == [True, False, True, True]
