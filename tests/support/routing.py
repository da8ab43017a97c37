"""Known nodes and scripted responses, for tests of the client's routing without a cluster."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from time import monotonic
from typing import Any
from urllib.parse import parse_qsl

from msgspec.structs import replace

from cute_logger.client.models.cluster import ClusterInfo, cluster_from
from cute_logger.client.transport.caller import ClusterCaller
from cute_logger.client.transport.calls.call import Call
from cute_logger.client.transport.calls.retry import Attempts
from cute_logger.client.transport.endpoints import PROBES_NEEDED, Endpoints, Probe, ReadFrom
from cute_logger.client.transport.links.http import HttpPool, HttpResponse
from support.waiting import DEADLINE_S

N1, N2, N3 = "http://n1:1", "http://n2:1", "http://n3:1"
BALANCER = "http://balancer:1"
MEMBERS = {"n1": N1, "n2": N2, "n3": N3}

HEALTHY = Probe(0.001)
FAR = Probe(0.2)
DRAINED = Probe(0.001, is_drained=True)
CATCHING_UP = Probe(0.001, behind_ms=2_000)
LEADERLESS = Probe(0.001, knows_no_leader=True)
CAUGHT_UP = Probe(0.001, has_caught_up=True)

READ = Call.read("/read")
WRITE = Call("POST", "/write", writes=True)


def topology(
    read_from: ReadFrom | None = None, given: list[str] | None = None, **probes: Probe
) -> Endpoints:
    """Return three nodes that were probed at time 0. n1 leads, and the default is `HEALTHY`."""
    endpoints = Endpoints(given or [N1, N2, N3], read_from=read_from)
    endpoints.learn(MEMBERS.items(), "n1", term=1)
    endpoints.urls_to_probe(0.0)
    for name, url in [*MEMBERS.items()] * PROBES_NEEDED:
        endpoints.record_probe(url, replace(probes.get(name, HEALTHY), node_id=name), 0.0)
    return endpoints


def view(
    node: str, applied_index: int = 0, leader: str | None = "n1", **members: dict[str, Any]
) -> ClusterInfo:
    """Return `node`'s view of those nodes; `members` has further fields by id."""
    common = {"raft": None, "role": "voter", "state": "?", "connected": True}
    common |= {"match_index": None, "last_seen_ms": None}
    nodes = [
        common | {"id": name, "http": url} | members.get(name, {}) for name, url in MEMBERS.items()
    ]
    indexes = {"applied_index": applied_index, "commit_index": applied_index}
    return cluster_from(
        {"cluster_id": "c", "node": node, "leader": leader, "term": 1, "nodes": nodes} | indexes
    )


def ok(body: object = None, **headers: object) -> HttpResponse:
    """Return a node's response; `index=5` is the header `Cute-Index`."""
    named = {"node": "n1", "leader": "n1", "cluster": "c"} | headers
    fields = {f"Cute-{name.title()}": str(value) for name, value in named.items()}
    return HttpResponse(
        200, fields | {"Content-Type": "application/json"}, json.dumps(body).encode(), ""
    )


def refused(status: int, code: str, index: int = 0, **facts: object) -> HttpResponse:
    problem = {"code": code, "detail": code, "side_effect": "none", "request_id": "r1"}
    response = ok(problem | facts, index=index)
    return replace(
        response,
        status=status,
        headers={**response.headers, "Content-Type": "application/problem+json"},
    )


@dataclass
class Sent:
    node: str
    path: str
    query: dict[str, str]
    headers: dict[str, str]
    reuses_connection: bool
    timeout_s: float


Step = HttpResponse | Exception | Callable[[], Awaitable[HttpResponse]]


class ScriptedCalls(HttpPool):
    """A real `ClusterCaller`, whose HTTP requests get scripted responses. It sends no probes."""

    def __init__(self, endpoints: Endpoints) -> None:
        super().__init__()
        self.endpoints = endpoints
        self.caller = ClusterCaller(endpoints)
        self.session = self.caller.session
        self.sent: list[Sent] = []
        """The requests of the latest call."""
        self.probed: list[str] = []
        self.steps: list[Step] = []
        self.caller._connections._http = self
        self.caller._watch.needs_discovery = False
        self.caller._watch._start_probe = lambda node, *_: self.probed.append(node)

    @property
    def nodes(self) -> list[str]:
        return [request.node for request in self.sent]

    @property
    def paths(self) -> list[str]:
        return [request.path for request in self.sent]

    async def call(self, call: Call, *steps: Step, timeout_s: float = DEADLINE_S) -> Any:
        """Make a call, whose requests end with `steps` in order. The last step repeats."""
        self.sent.clear()
        self.steps = [*steps] or [ok()]
        self.attempts = Attempts(monotonic() + timeout_s)
        return await self.caller.call(call, self.attempts, lambda body: body)

    async def request(self, method: str, node: str, target: str, **rest: Any) -> HttpResponse:
        path, _, query = target.partition("?")
        options = {name: rest[name] for name in ("headers", "reuses_connection", "timeout_s")}
        self.sent.append(Sent(node, path, dict(parse_qsl(query)), **options))
        step = self.steps.pop(0) if len(self.steps) > 1 else self.steps[0]
        if isinstance(step, Exception):
            raise step
        return await step() if callable(step) else step
