"""Probes that stay in flight after their time limit, and the ration of further ones."""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import AsyncIterator
from math import inf
from time import monotonic

import pytest

from cute_logger.client.transport import connecting
from cute_logger.client.transport.caller import ClusterCaller
from cute_logger.client.transport.endpoints import Endpoints
from cute_logger.client.transport.late_probes import RATION_S, LateProbes
from cute_logger.client.transport.leader_watch import View, Waiting, reason_to_abandon
from support.routing import BALANCER, N1, N2, N3, view
from support.waiting import DEADLINE_S, until

NODES = [N1, N2, N3]


class Silent:
    """Late probes whose requests wait until the test ends them."""

    def __init__(self) -> None:
        self.requests: list[asyncio.Future] = []
        self.responses: list[str] = []
        self.probes = LateProbes(
            self._ask, lambda node, *_: self.responses.append(node), BALANCER.__eq__
        )

    def _ask(self, node: str, timeout_s: float) -> asyncio.Future:
        self.requests.append(asyncio.get_running_loop().create_future())
        return self.requests[-1]

    async def miss(self, *nodes: str) -> None:
        for node in nodes:
            with pytest.raises(ConnectionError):
                await self.probes.ask(node, 0.001)

    def select(self, nodes=NODES, awaited=(), after_s=0.0) -> list[str]:
        return self.probes.select(nodes, awaited, monotonic() + after_s)

    def without_ration(self, nodes=NODES) -> list[str]:
        self.probes._ration_at = inf
        return self.select(nodes)


@pytest.fixture
async def silent() -> AsyncIterator[Silent]:
    made = Silent()
    yield made
    await made.probes.close()
    assert all(request.done() for request in made.requests)


async def test_only_the_second_overdue_probe_stays_in_flight(silent: Silent) -> None:
    await silent.miss(N1, N1, N1, N1)
    assert [request.cancelled() for request in silent.requests] == [True, False, True, True]
    silent.requests[1].set_result(view("n1"))
    await until(lambda: silent.responses == [N1])


@pytest.mark.parametrize(("node", "free"), [(N1, 1), (BALANCER, 3)])
async def test_first_further_probes_are_free(silent: Silent, node: str, free: int) -> None:
    for _ in range(free):
        await silent.miss(node)
        assert silent.without_ration([node]) == [node]
    await silent.miss(node)
    assert silent.without_ration([node, N2]) == [N2]


async def test_silent_nodes_share_one_ration_which_any_connection_uses(silent: Silent) -> None:
    await silent.miss(*NODES, *NODES)
    began = monotonic()
    silent.probes.record_connection()
    assert silent.probes.select(NODES, (), began + RATION_S[0] - 0.01) == []
    assert silent.select(after_s=RATION_S[1]) == [N1]
    await silent.miss(N1)
    assert silent.select(after_s=RATION_S[1]) == [N2]
    assert silent.select(awaited={N2}, after_s=RATION_S[1]) == [N3]


@pytest.mark.parametrize("end", ["failure", "timely response"])
async def test_node_is_probed_again_once_its_silence_is_over(silent: Silent, end: str) -> None:
    await silent.miss(N1, N1)
    if end == "failure":
        silent.requests[1].set_exception(ConnectionError())
    else:
        asking = asyncio.create_task(silent.probes.ask(N1, DEADLINE_S))
        await until(lambda: len(silent.requests) == 3)
        silent.requests[2].set_result(None)
        await asking
        assert silent.requests[1].cancelled()
    await until(lambda: silent.without_ration([N1]) == [N1])
    assert silent.responses == []


async def test_slow_node_gets_no_further_probe_while_its_response_is_due(silent: Silent) -> None:
    await silent.miss(N1)
    silent.requests[0].set_result(view("n1"))
    await until(lambda: silent.responses)
    began = monotonic()
    await silent.miss(N1)
    assert silent.probes.select([N1], (), began) == []
    assert silent.select([N1], after_s=2 * DEADLINE_S) == [N1]


@pytest.mark.parametrize(
    ("other", "silent_s", "leaves"),
    [
        (View(N2, 1, N2, latency_s=0.9), 1.0, True),
        (View(N2, 1, N2, latency_s=1.5), 2.9, False),
        (View(N2, 1, N2, latency_s=1.5), 3.0, True),
        (View(N2, 1, N2, [N1], latency_s=1.5), 1.0, True),
        (View(N2, 2, N2, latency_s=1.5), 0.0, True),
    ],
    ids=["timely", "late", "late, but twice as fast", "lost by the leader", "new leader"],
)
def test_attempt_is_not_moved_to_a_node_that_is_as_slow(
    other: View, silent_s: float, leaves: bool
) -> None:
    waiting = Waiting(N1, 0.0, 1, False, lambda reason: None)
    assert bool(reason_to_abandon(waiting, other, 0.0, silent_s)) == leaves


async def test_only_a_patient_probe_outlasts_the_limit_of_a_handshake(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The kernel accepts the connections, and nothing responds."""
    monkeypatch.setattr(connecting, "CONNECT_TIMEOUT_S", 0.2)
    with socket.create_server(("127.0.0.1", 0)) as node:
        url = f"https://127.0.0.1:{node.getsockname()[1]}"
        caller = ClusterCaller(Endpoints(url), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
        probes = caller._watch.late_probes
        while probes._ration_at == -inf:  # on a busy machine, even TCP can miss the limit
            with pytest.raises(ConnectionError):
                await probes.ask(url, 0.4)
        for _ in range(2):
            with pytest.raises(ConnectionError, match="timed out"):
                await caller.fetch_cluster_view(url, DEADLINE_S)
        assert len(probes._requests) == 1
        await caller.close()
        assert not probes._requests
