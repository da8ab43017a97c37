"""Every route and frame, with every kind of token. One that is missing from the tables fails."""

from __future__ import annotations

import asyncio
import inspect
import json
import re
import tarfile
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, aclosing, closing
from dataclasses import replace
from itertools import product
from pathlib import Path
from typing import Any, NamedTuple

import msgpack
import pytest

from cute_logger.client import (
    AsyncClient,
    ConditionFailed,
    Forbidden,
    Throttled,
    TxAppend,
    Unauthenticated,
)
from cute_logger.common import frames as codec
from cute_logger.common.attempts import Attempt, Ticket
from cute_logger.common.health.model import SpaceShortage, StalledWork
from cute_logger.common.health.status import LimitInfo
from cute_logger.common.removed_jobs import RemovedJobs
from cute_logger.node.http.routes import PAGES, ROUTES
from cute_logger.node.http.status import full_status
from cute_logger.node.logs import LAST_LINES
from cute_logger.node.requests.admission.access import Access, Caller
from cute_logger.node.requests.problems import Problem
from cute_logger.replication.state.tokens import Token
from support.command import cute
from support.dead_letters import fail_jobs
from support.door import PROBLEM, RECEIPT, append, batch, door, frame
from support.teams import NARROW, OTHER_TEAM, create_narrow_tokens, create_teams, pair_listings
from support.waiting import DEADLINE_S, until

pytestmark = pytest.mark.slow

ROOT = "the-root-token"

RUN = {"stream": "restored", "run": "r"}
OUTLINE = {"source": "b", "config": {}, "partitions": [{"start": 0, "end": 0}]}


class Way(NamedTuple):
    """A sample request for a route, and the minimum role that it requires."""

    role: str | None
    path: str
    body: dict[str, Any] | None = None
    is_bounded: bool = True
    """Whether a token's patterns restrict the route."""

    @property
    def names(self) -> set[str]:
        """The kinds of names in the request, `stream` and `group`, each of which needs a right."""
        text = f"{self.path} {self.body}"
        kinds = {"orders": "stream", "/v1/logs": "stream", "billing": "group"}
        return {kind for name, kind in kinds.items() if name in text}


S, G, P = "/v1/streams/orders", "/v1/groups/billing", "/v1/groups/billing/streams/orders"
RECORD = {"records": [{"value": "x"}]}
WAYS = {
    "GET /v1/streams": Way("read", "/v1/streams", is_bounded=False),
    "GET /v1/streams/{stream}": Way("read", S),
    "PUT /v1/streams/{stream}": Way("write", S, {}),
    "PATCH /v1/streams/{stream}": Way("admin", S, {"config": {}}),
    "POST /v1/streams/{stream}/preview": Way("admin", f"{S}/preview", {"config": {}}),
    "POST /v1/streams/{stream}/trim": Way("admin", f"{S}/trim", {"before": 0}),
    "POST /v1/streams/{stream}/resend": Way("write", f"{S}/resend", {"offset": 0}),
    "POST /v1/streams/{stream}/dismiss": Way("write", f"{S}/dismiss", {"offsets": []}),
    "GET /v1/streams/{stream}/dead-letters": Way("read", f"{S}/dead-letters"),
    "POST /v1/streams/{stream}/records": Way("write", f"{S}/records", RECORD),
    "GET /v1/streams/{stream}/records": Way("read", f"{S}/records"),
    "GET /v1/streams/{stream}/idempotency/{key}": Way("read", f"{S}/idempotency/k"),
    "GET /v1/streams/{stream}/idempotency": Way("read", f"{S}/idempotency?key=k"),
    "GET /v1/streams/{stream}/keys": Way("read", f"{S}/keys?key=k&as_of=1"),
    "GET /v1/streams/{stream}/keys/{key}": Way("read", f"{S}/keys/k?as_of=1"),
    "GET /v1/streams/{stream}/search": Way("read", f"{S}/search?index=by-key&eq=k"),
    "GET /v1/streams/{stream}/counts": Way("read", f"{S}/counts?where=a=b&by=c"),
    "GET /v1/streams/{stream}/partitioner": Way("read", f"{S}/partitioner"),
    "GET /v1/streams/{stream}/trims": Way("read", f"{S}/trims"),
    "POST /v1/streams/{stream}/partitioner": Way("write", f"{S}/partitioner"),
    "GET /v1/streams/{stream}/hints": Way("read", f"{S}/hints?where=a=b"),
    "POST /v1/streams/{stream}/search": Way("read", f"{S}/search", {"any": [[]]}),
    "GET /v1/streams/{stream}/indexes": Way("read", f"{S}/indexes"),
    "GET /v1/streams/{stream}/indexes/{index}": Way("read", f"{S}/indexes/by-key"),
    "PUT /v1/streams/{stream}/indexes/{index}": Way(
        "admin", f"{S}/indexes/by-key", {"kind": "bloom", "on": "key"}
    ),
    "DELETE /v1/streams/{stream}/indexes/{index}": Way("admin", f"{S}/indexes/by-key"),
    "POST /v1/producers": Way("write", "/v1/producers", {"name": "billing"}),
    "POST /v1/logs": Way("write", "/v1/logs", {}),
    "POST /v1/logs/lines": Way("write", "/v1/logs/lines?stream=orders", {"message": "a"}),
    "POST /v1/tx": Way("write", "/v1/tx", {"appends": [{"stream": "orders"} | RECORD]}),
    "GET /v1/log": Way("read", "/v1/log?streams=orders"),
    "GET /v1/indexes": Way("read", "/v1/indexes", is_bounded=False),
    "GET /v1/dead-letters": Way("read", "/v1/dead-letters", is_bounded=False),
    "GET /v1/groups": Way("read", "/v1/groups", is_bounded=False),
    "GET /v1/group-notes": Way("read", "/v1/group-notes", is_bounded=False),
    "GET /v1/groups/{group}": Way("read", G),
    "GET /v1/groups/{group}/streams/{stream}/offset": Way("read", f"{P}/offset"),
    "PUT /v1/groups/{group}/streams/{stream}/offset": Way("write", f"{P}/offset", {"offset": 0}),
    "DELETE /v1/groups/{group}/streams/{stream}/offset": Way("write", f"{P}/offset"),
    "POST /v1/groups/{group}/streams/{stream}/lease": Way("write", f"{P}/lease", {"member": "m"}),
    "DELETE /v1/groups/{group}/streams/{stream}/lease": Way("write", f"{P}/lease", {"member": "m"}),
    "GET /v1/groups/{group}/streams/{stream}/jobs": Way("read", f"{P}/jobs"),
    "POST /v1/groups/{group}/streams/{stream}/jobs": Way("write", f"{P}/jobs", {"take": 1}),
    "DELETE /v1/groups/{group}": Way("admin", G),
    "GET /v1/cluster": Way("read", "/v1/cluster", is_bounded=False),
    "POST /v1/cluster/found": Way("admin", "/v1/cluster/found", {"without": []}),
    "POST /v1/cluster/leader": Way("admin", "/v1/cluster/leader", {"node": "n1"}),
    "POST /v1/cluster/members": Way("admin", "/v1/cluster/members", {"id": "-", "raft": ""}),
    "GET /v1/cluster/members/{member}": Way("read", "/v1/cluster/members/n1", is_bounded=False),
    "DELETE /v1/cluster/members/{member}": Way("admin", "/v1/cluster/members/n9"),
    "PUT /v1/cluster/members/{member}/drain": Way("admin", "/v1/cluster/members/n9/drain"),
    "DELETE /v1/cluster/members/{member}/drain": Way("admin", "/v1/cluster/members/n9/drain"),
    "GET /v1/clients": Way("admin", "/v1/clients"),
    "GET /v1/tokens": Way("admin", "/v1/tokens"),
    "POST /v1/tokens": Way("admin", "/v1/tokens", {"name": "new", "role": "read"}),
    "DELETE /v1/tokens/{token}": Way("admin", "/v1/tokens/nobody"),
    "PUT /v1/access": Way("admin", "/v1/access", {"requires_tokens": True}),
    "GET /v1/backup/checkpoint": Way("admin", "/v1/backup/checkpoint"),
    "GET /v1/backup/segment": Way("admin", "/v1/backup/segment?stream=1&base_offset=0"),
    "POST /v1/backup": Way(
        "admin", "/v1/backup", {"name": "b", "url": "file:///b", "index": 1, "bytes": 1}
    ),
    "PUT /v1/backup/hold": Way("admin", "/v1/backup/hold?hold=h"),
    "DELETE /v1/backup/hold": Way("admin", "/v1/backup/hold?hold=h"),
    "POST /v1/backup/verification": Way(
        "admin", "/v1/backup/verification", {"name": "b", "url": "/b", "index": 1, "is_sound": True}
    ),
    "GET /v1/backup/log": Way("admin", "/v1/backup/log?first=1"),
    "POST /v1/backup/archive": Way("admin", "/v1/backup/archive", {"url": "/b", "index": 1}),
    "DELETE /v1/backup/archive": Way("admin", "/v1/backup/archive"),
    "PUT /v1/backup/restore": Way("admin", "/v1/backup/restore", RUN | {"outline": OUTLINE}),
    "POST /v1/backup/restore/piece": Way(
        "admin", "/v1/backup/restore/piece", RUN | {"sequence": 0, "piece": {}}
    ),
    "POST /v1/backup/restore/publication": Way(
        "admin", "/v1/backup/restore/publication", RUN | {"source": "b", "pieces": 1}
    ),
    "DELETE /v1/backup/restore": Way("admin", "/v1/backup/restore", RUN),
    "GET /": Way(None, "/"),
    "GET /docs/runbooks.md": Way(None, "/docs/runbooks.md"),
    "HEAD /docs/runbooks.md": Way(None, "/docs/runbooks.md"),
    "GET /docs/runbooks/{file}": Way(None, "/docs/runbooks/slow.md"),
    "HEAD /docs/runbooks/{file}": Way(None, "/docs/runbooks/slow.md"),
    "HEAD /": Way(None, "/"),
    "GET /docs": Way(None, "/docs"),
    "HEAD /docs": Way(None, "/docs"),
    "GET /page/{file}": Way(None, "/page/main.js"),
    "HEAD /page/{file}": Way(None, "/page/main.js"),
    "GET /v1/openapi.json": Way(None, "/v1/openapi.json"),
    "GET /v1/openapi-clients.json": Way(None, "/v1/openapi-clients.json"),
    "GET /livez": Way(None, "/livez"),
    "HEAD /livez": Way(None, "/livez"),
    "GET /readyz": Way(None, "/readyz"),
    "HEAD /readyz": Way(None, "/readyz"),
    "GET /metrics": Way("read", "/metrics", is_bounded=False),
    "DELETE /v1/streams/{stream}": Way("admin", S),
}
"""All routes, in the order in which they are requested."""
DONE = {"lease": 1, "offsets": [0]}
POSITION = {"group": "billing", "stream": "orders"}
OTHER_WAYS = [
    ("POST", Way("write", "/v1/tx", {"commits": [POSITION | {"offset": 1}]})),
    ("POST", Way("write", "/v1/tx", {"jobs": [POSITION | DONE]})),
    ("POST", Way("write", "/v1/streams/orders@1/records", RECORD)),
    ("POST", Way("write", f"{S}/records?create=1", RECORD)),
    ("QUERY", Way("read", f"{S}/records")),
    ("GET", Way("read", f"{G}/streams/@orders/offset")),
    ("PUT", Way("write", f"{G}/streams/@orders/offset", {"offset": 0})),
]
"""Methods and requests that give a route its names in another place or form."""
FRAME_WAYS = {
    "APPEND": ("write", append(1, batch(b"a"))),
    "FOLLOW": ("read", frame(1, codec.FOLLOW, msgpack.packb({"stream": "orders", "credit": 999}))),
}
"""The frames that name a stream: the minimum role, and a sample."""
FRAMES = {*FRAME_WAYS, "CREDIT", "UNFOLLOW", "TOKEN"}
"""The frames that clients send. The last three affect only what their connection has opened."""
PROBLEM_MEMBERS = {
    *("type", "title", "status", "detail", "code", "retryable", "side_effect", "request_id")
}
BELOW = {"write": "read", "admin": "write"}


@pytest.fixture
async def guarded(tmp_path: Path, start_node: Any) -> Any:
    """A node with a root token, a stream `orders` with an index, a group, and tokens."""
    path = tmp_path / "root"
    path.touch(mode=0o600)
    path.write_text(f"{ROOT}\n")
    node = await start_node(root_token_file=str(path))
    async with root(node) as log:
        for stream in ("orders", "others"):
            await log.create_stream(stream)
            await log.produce(stream, "a", key="k")
            await log.create_index(stream, "by-key", "key")
            await log.commit_offset("billing", stream, 1)
    return node


def root(node: Any) -> AsyncClient:
    return AsyncClient([node.config.http_url], token=ROOT)


@pytest.fixture
async def tokens(guarded: Any) -> AsyncIterator[dict[str, str]]:
    """Tokens of every role, for `orders` and `billing` or other names; one expired, one revoked."""
    async with root(guarded) as log:
        made = {"admin": await log.create_token("admin", "admin")}
        for role in ("read", "write"):
            made[role] = await log.create_token(
                role, role, streams=["ord*", "logs"], groups=["billing"]
            )
            made[f"{role} elsewhere"] = await log.create_token(
                f"{role}-elsewhere", role, streams=["x*", "orde"], groups=["x"]
            )
        made["revoked"] = await log.create_token("revoked", "admin")
        await log.revoke_token("revoked")
        made["ended"] = await log.create_token("ended", "admin", expires_in_ms=1)
        yield made


async def ask(node: Any, route: str, token: str | None, path: str | None = None) -> tuple[int, str]:
    """Send a request, and return the response's status and body."""
    way = WAYS[route]
    headers = {} if token is None else {"Authorization": f"Bearer {token}"}
    url = node.url(path or way.path)
    method = route.partition(" ")[0]
    async with node.http.request(method, url, json=way.body, headers=headers) as answer:
        if answer.status == 401:
            assert answer.headers["WWW-Authenticate"] == "Bearer"
            assert answer.headers["Cute-Leader"] == ""
            assert answer.headers["Cute-Index"] == "0"
            assert "Cute-Cluster" not in answer.headers
        return answer.status, await answer.text(errors="replace")


@pytest.mark.quick
def test_access_table_covers_every_route_and_frame() -> None:
    assert {f"{route.method} {route.path}" for route in (*ROUTES, *PAGES)} == WAYS.keys()
    answers = {"HELLO", "RECEIPT", "PROBLEM", "PAGE"}
    kinds = re.findall(r"^([A-Z]+): Final = \d+$", inspect.getsource(codec), re.MULTILINE)
    assert set(kinds) - {"VERSION"} - answers == FRAMES


async def test_every_route_and_frame_is_authorized_for_every_token(
    guarded: Any, tokens: dict[str, str]
) -> None:
    async with root(guarded) as log:
        before = await log.stream("orders")
        for route, way in WAYS.items():
            strangers = [None, "wrong", tokens["ended"], tokens["revoked"]]
            for token in strangers:
                status, _ = await ask(guarded, route, token)
                assert status == (200 if way.role is None else 401), (route, token)
            if way.role in BELOW:
                assert (await ask(guarded, route, tokens[BELOW[way.role]]))[0] == 403, route
            if way.role in ("read", "write") and way.is_bounded:
                token = tokens[f"{way.role} elsewhere"]
                status, body = await ask(guarded, route, token)
                assert status == 403, route
                assert "high_watermark" not in body
        assert (await log.stream("orders")) == before
    for route, way in WAYS.items():
        if way.role is not None:
            status, body = await ask(guarded, route, tokens[way.role])
            assert status < 500, (route, body)
            assert status not in (401, 403), (route, body)


async def send(node: Any, method: str, way: Way, token: str) -> tuple[int, str]:
    """Like `ask`, for any request."""
    headers = {"Authorization": f"Bearer {token}"}
    async with node.http.request(method, node.url(way.path), json=way.body, headers=headers) as got:
        return got.status, await got.text()


@pytest.mark.parametrize("role", ["read", "write"])
async def test_route_needs_each_of_its_rights_and_no_other(
    guarded: Any, tokens: dict[str, str], role: str
) -> None:
    async with root(guarded) as log:
        narrow = await create_narrow_tokens(log, role)
    ways = [(route.partition(" ")[0], way) for route, way in WAYS.items()]
    for method, way in [*ways, *OTHER_WAYS]:
        if way.role != role:
            continue
        assert bool(way.names) == way.is_bounded, way
        for name, token in narrow.items():
            status, body = await send(guarded, method, way, token)
            lacks = NARROW[name].lacks
            assert (status == 403) == (lacks in way.names), (method, way, name, body)
            assert status != 403 or f"none of its patterns matches the {lacks}" in body
        if role == "write":
            assert (await send(guarded, method, way, tokens["read"]))[0] == 403, (method, way)


async def test_frame_needs_each_of_its_rights_and_no_other(
    guarded: Any, tokens: dict[str, str]
) -> None:
    async def is_refused(token: str, request: bytes) -> bool:
        async with door(guarded.config.http) as end:
            await end.frame()
            for each in (frame(0, codec.TOKEN, token.encode()), request):
                end.send(each)
                response = await end.frame()
        assert response.kind != PROBLEM or response.problem()["code"] == "forbidden"
        return response.kind == PROBLEM

    async with root(guarded) as log:
        narrow = {role: await create_narrow_tokens(log, role) for role in ("read", "write")}
    for kind, (role, request) in FRAME_WAYS.items():
        for name, token in narrow[role].items():
            assert await is_refused(token, request) == (NARROW[name].lacks == "stream"), kind
        assert await is_refused(tokens["read"], request) == (role == "write"), kind


async def test_request_with_several_streams_needs_the_right_to_each(
    guarded: Any, tokens: dict[str, str]
) -> None:
    work = {"take": 1, "attempts": 1}
    for method, path, body in (
        ("POST", f"{P}/jobs", work | {"dead_letters": "others"}),
        ("POST", f"{G}/streams/others/jobs", work | {"dead_letters": "orders"}),
        ("GET", "/v1/log?streams=orders,others", None),
        ("PUT", f"{G}/streams/@orders,others/offset", {"offset": 0}),
        ("PUT", f"{G}/streams/@others,orders/offset", {"offset": 0}),
        ("PUT", f"{G}/streams/@or*/offset", {"offset": 0}),
    ):
        status, text = await send(guarded, method, Way("write", path, body), tokens["write"])
        assert status == 403, (path, text)


@pytest.mark.quick
@pytest.mark.parametrize(
    ("role", "streams", "stream", "is_allowed"),
    [
        ("read", ("*",), "_audit", False),
        ("read", ("_audit",), "_audit", True),
        ("read", ("_audit",), "_backups", False),
        ("read", ("_audit",), "orders", False),
        ("write", ("_audit",), "_audit", False),
        ("read", (), "orders", False),
        ("read", ("a.b",), "a-b", False),
        ("read", ("Orders",), "orders", False),
        ("read", ("orders",), "orders@7", True),
    ],
)
def test_patterns_match_whole_names_and_no_system_stream(
    role: Any, streams: tuple[str, ...], stream: str, is_allowed: bool
) -> None:
    token = Token("colleague", bytes(32), role, streams, (), None, None, None)
    assert Caller("colleague", role, token).may("read", stream=stream) is is_allowed


LISTINGS = {
    "GET /v1/streams": ["", "?streams=*-orders", "?limit=9"],
    "GET /v1/indexes": [""],
    "GET /v1/dead-letters": [""],
    "GET /v1/groups": ["", "?limit=9", "?totals=1", "?uncommitted=1"],
    "GET /v1/group-notes": [""],
    "GET /v1/cluster": [""],
    "GET /v1/cluster/members/{member}": [""],
    "GET /metrics": [""],
}
"""Queries for the routes that any token may ask, and that show each token only its own names."""


@pytest.fixture
async def teams(guarded: Any) -> dict[str, str]:
    """Read tokens of two teams, each of which has something of every kind that is listed."""
    async with root(guarded) as log:
        tokens = await create_teams(log, "read")
        for team in tokens:
            await log.create_index(f"{team}-orders", "by-key", "key")
            await fail_jobs(log, "a", stream=f"{team}-jobs", dead=f"{team}-dead")
            await log.produce(f"{team}-lost", ["a", "b", "c"], create=True)
            for owner in tokens:
                await log.commit_offset(f"{owner}-app", f"{team}-lost", 1)
            await log.trim(f"{team}-lost", before=3)
            with pytest.raises(ConditionFailed):
                await log.produce(f"{team}-orders", "a", if_offset=0)
    await until(lambda: len(guarded.replica.letter_counts.by_stream()) == 2)
    return tokens


async def test_tokens_that_ask_together_get_their_own_listings(
    guarded: Any, teams: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    assert LISTINGS.keys() == {route for route, way in WAYS.items() if not way.is_bounded}
    pair_listings(guarded, monkeypatch)
    for route, queries in LISTINGS.items():
        for query in queries:
            asked = (
                ask(guarded, route, token, WAYS[route].path + query) for token in teams.values()
            )
            for team, (status, body) in zip(teams, await asyncio.gather(*asked), strict=True):
                assert status == 200, body
                assert f"{OTHER_TEAM[team]}-" not in body, (route, query)
                assert f"{team}-" in body or "{member}" in route, (route, query)


async def test_cluster_status_has_only_the_troubles_of_the_tokens_names(
    guarded: Any, teams: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def troubled(context: Any) -> Any:
        pairs = list(product(("red-app", "blue-app"), ("red-orders", "blue-orders")))
        return replace(
            full_status(context),
            removed_jobs=[RemovedJobs(*pair, "trimmed", 0, 1, 1) for pair in pairs],
            limits=[LimitInfo("open_jobs", 1, 9, {"group": g, "stream": s}, "") for g, s in pairs],
            stalled_work=[StalledWork("indexing", f"{team}-orders", "slow") for team in teams],
            space_shortage=SpaceShortage("red-orders", 2, 1, holds_up_apply=False),
        )

    monkeypatch.setattr("cute_logger.node.http.status_rounds.full_status", troubled)
    for team, token in teams.items():
        _, body = await ask(guarded, "GET /v1/cluster", token)
        status = json.loads(body)
        assert [len(status[name]) for name in ("removed_jobs", "limits", "stalled_work")] == [1] * 3
        assert status["space_shortage"]["stream"] == ("red-orders" if team == "red" else None)
        assert f"{OTHER_TEAM[team]}-" not in body


async def test_write_token_sees_nothing_that_is_for_administrators(
    guarded: Any, tokens: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(LAST_LINES, "since", lambda _: ["a line about others"])
    member = "GET /v1/cluster/members/{member}"
    assert "others" in (await ask(guarded, member, ROOT))[1]
    for route in (member, "GET /v1/groups", "GET /v1/groups/{group}", "GET /v1/cluster"):
        assert "others" not in (await ask(guarded, route, tokens["write"]))[1], route
    monkeypatch.setattr("cute_logger.node.http.handlers.health.why_not_ready", lambda _: "behind")
    for token in (ROOT, tokens["write"]):
        status, body = await ask(guarded, "GET /readyz", token)
        assert (status, "behind" in body) == (503, token == ROOT)


async def test_group_names_no_gap_in_a_forbidden_stream(
    guarded: Any, teams: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    describe = guarded.replica.groups.describe

    async def with_gaps(name: str) -> Any:
        return replace(await describe(name), gaps=["red-lost", "blue-lost"])

    monkeypatch.setattr(guarded.replica.groups, "describe", with_gaps)
    _, body = await ask(guarded, "GET /v1/groups/{group}", teams["red"], "/v1/groups/red-app")
    assert json.loads(body)["gaps"] == ["red-lost"]


async def test_saved_response_of_a_call_is_not_repeated_to_another_token(guarded: Any) -> None:
    async with root(guarded) as log:
        teams = await create_teams(log, "write")

    async def register(team: str, ticket: str) -> dict[str, Any]:
        attempt = str(Attempt("the-same-call-id", 1, Ticket.parse(ticket)))
        headers = {"Authorization": f"Bearer {teams[team]}", "Cute-Attempt": attempt}
        url, body = guarded.url("/v1/producers"), {"name": "red-till"}
        async with guarded.http.post(url, json=body, headers=headers) as response:
            return await response.json(content_type=None)

    ticket = (await register("red", "0.0"))["ticket"]
    assert "epoch" in await register("red", ticket)
    assert (await register("blue", ticket))["code"] == "forbidden"


async def test_global_order_is_not_cached_across_tokens(
    guarded: Any, teams: dict[str, str]
) -> None:
    async with root(guarded) as log:
        for team in teams:
            await log.trim(f"{team}-jobs", before=1)
            await log.delete_stream(f"{team}-jobs")
    for query in ("", "?after=1", "?streams=*-orders,*-lost"):
        for team, token in teams.items():
            _, body = await ask(guarded, "GET /v1/log", token, f"/v1/log{query}")
            assert f'"{team}-orders"' in body
            assert f"{OTHER_TEAM[team]}-" not in body, query


async def test_followers_of_the_global_order_share_no_feed_across_tokens(guarded: Any) -> None:
    async with root(guarded) as log, AsyncExitStack() as stack, asyncio.timeout(DEADLINE_S):
        feeds = {}
        for team, token in (await create_teams(log, "read")).items():
            headers = {"Authorization": f"Bearer {token}", "Accept": "application/x-ndjson"}
            request = guarded.http.get(guarded.url("/v1/log"), headers=headers)
            feeds[team] = await stack.enter_async_context(request)
        for value in ("first", "second", "third"):
            await log.transact([TxAppend(f"{team}-orders", value) for team in feeds])
            for team, feed in feeds.items():
                text = (await feed.content.readuntil(value.encode())).decode()
                text += (await feed.content.readline()).decode()
                assert f"{team}-orders" in text
                assert f"{OTHER_TEAM[team]}-" not in text


async def test_missing_and_existing_streams_are_forbidden_alike(
    guarded: Any, tokens: dict[str, str]
) -> None:
    for token in (tokens["read elsewhere"], tokens["read"]):
        answers = [
            await ask(guarded, "GET /v1/streams/{stream}", token, f"/v1/streams/{name}")
            for name in ("others", "nowher", "_audits")
        ]
        assert [status for status, _ in answers] == [403] * 3
        assert all(json.loads(body).keys() == PROBLEM_MEMBERS for _, body in answers)
    assert (await ask(guarded, "GET /v1/streams", None, "/v1/nothing"))[0] == 401
    assert (await ask(guarded, "GET /v1/streams", tokens["read"], "/v1/nothing"))[0] == 404


async def test_creating_an_immutable_stream_requires_admin(
    guarded: Any, tokens: dict[str, str]
) -> None:
    async with AsyncClient([guarded.config.http_url], token=tokens["write"]) as log:
        with pytest.raises(Forbidden):
            await log.create_stream("ord-forever", {"immutable": True})
        await log.create_stream("ord-for-now")


async def test_lists_show_only_what_the_token_may_see(guarded: Any, tokens: dict[str, str]) -> None:
    async with AsyncClient([guarded.config.http_url], token=tokens["read"]) as log:
        assert [each.name for each in await log.streams()] == ["orders"]
        (group,) = await log.groups()
        assert [each.stream for each in group.streams] == ["orders"]
    _, metrics = await ask(guarded, "GET /metrics", tokens["read"])
    assert 'stream="orders"' in metrics
    assert "others" not in metrics


async def test_unauthenticated_clients_learn_no_node_status(guarded: Any) -> None:
    assert await ask(guarded, "GET /readyz", None) == (200, '{"status":"ready"}')
    other = {"Cute-Cluster": "another"}
    for path in ("/", "/v1/openapi.json"):
        async with guarded.http.get(guarded.url(path), headers=other) as answer:
            assert answer.status == 200
    async with door(guarded.config.http) as end:
        hello = (await end.frame()).body()
        assert (hello["leader"], hello["cluster"], hello["needs_token"]) == (None, None, True)
        end.send(append(1, batch(b"a")))
        refused = (await end.frame()).problem()
        assert refused["code"] == "unauthenticated"
        await end.until_closed()


@pytest.mark.quick
@pytest.mark.parametrize(
    ("role", "stream", "missing"),
    [
        ("read", "accounts", "none of its patterns matches the stream accounts"),
        ("write", "orders", "requires the role write"),
        (
            "write",
            "accounts",
            "requires the role write and none of its patterns matches the stream",
        ),
        ("read", "_audit", "requires the role admin"),
    ],
)
def test_forbidden_error_names_the_missing_permission(role: Any, stream: str, missing: str) -> None:
    token = Token("colleague", bytes(32), "read", ("orders",), (), None, None, None)
    with pytest.raises(Problem) as refused:
        Caller("colleague", "read", token).check(role, stream=stream)
    assert refused.value.detail.startswith(f"the token colleague lacks permission: {missing}")


async def test_every_part_of_a_transaction_is_authorized(
    guarded: Any, tokens: dict[str, str]
) -> None:
    """An allowed part grants no access to the others, including conditions and commits."""
    allowed = {"stream": "orders"} | RECORD
    condition = {"no_match": {"index": "by-key", "eq": "k", "after": -1}}
    for part, body in (
        ("appends", {"appends": [allowed, {"stream": "others"} | RECORD]}),
        ("appends", {"appends": [allowed, {"stream": "others", "if": condition} | RECORD]}),
        ("appends", {"appends": [allowed, {"stream": "others", "if": {"offset": 9}} | RECORD]}),
        (
            "commits",
            {
                "appends": [allowed],
                "commits": [{"group": "billing", "stream": "others", "offset": 1}],
            },
        ),
        ("commits", {"commits": [{"group": "others", "stream": "orders", "offset": 1}]}),
    ):
        headers = {"Authorization": f"Bearer {tokens['write']}"}
        refused = await guarded.http.post(guarded.url("/v1/tx"), json=body, headers=headers)
        problem = await refused.json(content_type=None)
        assert (problem["code"], problem["part"]) == ("forbidden", part)
        assert "actual" not in problem
    async with root(guarded) as log:
        assert (await log.stream("orders")).high_watermark == 1


async def test_lease_is_inaccessible_to_other_tokens(guarded: Any, tokens: dict[str, str]) -> None:
    """Other tokens cannot see the lease's holder, or release, renew or use the lease."""
    async with root(guarded) as log:
        await log.lease("billing", "orders", member="holder")
    for token in ("read", "write elsewhere"):
        for method in ("POST", "DELETE"):
            route = f"{method} /v1/groups/{{group}}/streams/{{stream}}/lease"
            status, body = await ask(guarded, route, tokens[token])
            assert status == 403
            assert "holder" not in body


async def test_shared_idempotency_keys_and_producers_leak_nothing(
    guarded: Any, tokens: dict[str, str]
) -> None:
    """Guessing another token's key or producer neither opens its streams nor blocks its appends."""

    async def post(token: str, path: str, body: dict[str, Any]) -> dict[str, Any]:
        headers = {"Authorization": f"Bearer {tokens[token]}", "Idempotency-Key": "k"}
        if "producer" in body:
            del headers["Idempotency-Key"]
        async with guarded.http.post(guarded.url(path), json=body, headers=headers) as answer:
            return await answer.json(content_type=None)

    async with root(guarded) as log:
        await log.create_stream("xs")
    producer = await post("write", "/v1/producers", {})
    for sequence in range(2):
        body = RECORD | {"producer": producer | {"sequence": sequence}}
        for token, stream in (("write elsewhere", "xs"), ("write", "orders")):
            receipt = await post(token, f"/v1/streams/{stream}/records", body)
            assert (receipt["stream"], receipt["duplicate"]) == (stream, False)
    done = await post("write", "/v1/tx", {"appends": [{"stream": "orders"} | RECORD]})
    refused = await post("write elsewhere", "/v1/tx", {"appends": [{"stream": "xs"} | RECORD]})
    assert refused["code"] == "idempotency_conflict"
    assert refused.keys() == PROBLEM_MEMBERS
    again = await post("write", "/v1/tx", {"appends": [{"stream": "orders"} | RECORD]})
    assert again["appends"] == [done["appends"][0] | {"duplicate": True}]


async def test_frames_are_authorized_by_the_connection_token(
    guarded: Any, tokens: dict[str, str]
) -> None:
    follow = msgpack.packb({"stream": "orders", "credit": 1 << 20})
    for token, may_append, may_follow in (
        (tokens["write"], True, True),
        (tokens["read"], False, True),
        (tokens["write elsewhere"], False, False),
    ):
        async with door(guarded.config.http) as end:
            await end.frame()
            end.send(frame(0, codec.TOKEN, token.encode()))
            assert (await end.frame()).body()["cluster"] is not None
            end.send(append(1, batch(b"a")))
            answer = await end.frame()
            assert (answer.kind == RECEIPT) is may_append
            if not may_append:
                assert answer.problem()["code"] == "forbidden"
            end.send(frame(2, codec.FOLLOW, follow))
            assert ((await end.frame()).kind == codec.PAGE) is may_follow
    for token in ("wrong", tokens["revoked"], tokens["ended"]):
        async with door(guarded.config.http) as end:
            await end.frame()
            end.send(frame(0, codec.TOKEN, token.encode()))
            assert (await end.frame()).problem()["code"] == "unauthenticated"
            await end.until_closed()


async def test_revoking_a_token_ends_its_open_reads(guarded: Any, tokens: dict[str, str]) -> None:
    follow = msgpack.packb({"stream": "orders", "credit": 1 << 20})
    headers = {"Authorization": f"Bearer {tokens['read']}"}
    records = guarded.url(f"{S}/records?offset=1&wait_ms=60000")
    events = headers | {"Accept": "text/event-stream"}
    async with (
        door(guarded.config.http) as end,
        guarded.http.get(records, headers=events) as open_events,
        asyncio.TaskGroup() as group,
    ):
        await end.frame()
        end.send(frame(0, codec.TOKEN, tokens["read"].encode()), b"")
        await end.frame()
        end.send(frame(1, codec.FOLLOW, follow))
        assert (await end.frame()).kind == codec.PAGE
        poll = group.create_task(guarded.http.get(records, headers=headers))
        await guarded.until(lambda: len(guarded.context.polls) == 2)
        async with root(guarded) as log:
            await log.revoke_token("read")
        async with asyncio.timeout(60):
            while (came := await end.frame()).kind == codec.PAGE:
                pass
            assert came.problem()["code"] == "unauthenticated"
            assert (await poll).status == 401
            assert '"code":"unauthenticated"' in (await open_events.text())
        end.send(frame(2, codec.FOLLOW, follow), append(3, batch(b"a")))
        for _ in range(2):
            refused = await end.frame()
            assert (refused.kind, refused.problem()["code"]) == (PROBLEM, "unauthenticated")


async def test_a_body_that_comes_after_its_token_was_revoked_is_refused(
    guarded: Any, tokens: dict[str, str]
) -> None:
    """Sending a body slowly must not preserve a revoked permission."""
    body = json.dumps(RECORD).encode()
    head = (
        f"POST {S}/records HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {tokens['write']}\r\n"
        f"Content-Length: {len(body)}\r\n\r\n"
    )
    reader, writer = await asyncio.open_connection(*guarded.config.http)
    with closing(writer):
        writer.write(head.encode() + body[:5])
        await guarded.until(lambda: guarded.context.bodies.taken)
        async with root(guarded) as log:
            await log.revoke_token("write")
            writer.write(body[5:])
            async with asyncio.timeout(60):
                assert (await reader.readline()).split()[1] == b"401"
            assert (await log.stream("orders")).high_watermark == 1


async def test_revoked_administrator_creates_no_token_by_a_slow_body(
    guarded: Any, tokens: dict[str, str]
) -> None:
    async with root(guarded) as log:

        async def body() -> AsyncIterator[bytes]:
            yield b'{"name": "successor", '
            await guarded.until(lambda: guarded.context.bodies.taken)
            await log.revoke_token("admin")
            yield b'"role": "admin"}'

        headers = {"Authorization": f"Bearer {tokens['admin']}", "Content-Type": "application/json"}
        async with guarded.http.post(
            guarded.url("/v1/tokens"), data=body(), headers=headers
        ) as got:
            assert got.status == 401
        assert "successor" not in [token.name for token in await log.tokens()]


@pytest.mark.quick
@pytest.mark.usefixtures("frames_at_once")
async def test_clients_send_their_token(guarded: Any, tokens: dict[str, str]) -> None:
    url = [guarded.config.http_url]
    async with AsyncClient(url, token=tokens["write"]) as log:
        assert (await log.produce("orders", "b")).first_offset == 1
        async with aclosing(log.tail("orders", 1)) as records:
            assert (await anext(records)).value == b"b"
        assert len(guarded.context.connections.non_http) == 1  # it speaks frames
        with pytest.raises(Forbidden):
            await log.produce("others", "b")
        with pytest.raises(Forbidden):
            await log.transact([TxAppend("orders", "c"), TxAppend("others", "c")])
    for token in (None, "wrong", tokens["revoked"]):
        async with AsyncClient(url, token=token) as log:
            with pytest.raises(Unauthenticated):
                await log.produce("orders", "b")


@pytest.mark.real
async def test_support_bundle_uses_the_token_but_does_not_contain_it(
    guarded: Any, tmp_path: Path
) -> None:
    target, log = tmp_path / "bundle.tar.gz", tmp_path / "n1.log"
    log.touch()
    options = ("--log", str(log), "--server", guarded.config.http_url)
    done = await cute("support-bundle", str(target), *options, CUTE_TOKEN=ROOT)
    assert done.code == 0, done.stderr
    with tarfile.open(target) as bundle:
        files = [bundle.extractfile(name) for name in bundle.getnames()]
        everything = b"".join(file.read() for file in files if file is not None)
    assert b"cute_term" in everything
    assert ROOT.encode() not in everything


async def test_single_pattern_is_not_split_into_characters(guarded: Any) -> None:
    """The last character of `orders*` alone would grant access to every stream and group."""
    async with root(guarded) as log:
        await log.create_token("one", "write", streams="orders*", groups="billing*")
        one = next(token for token in await log.tokens() if token.name == "one")
        assert (one.streams, one.groups) == (["orders*"], ["billing*"])


@pytest.mark.usefixtures("frames_at_once")
async def test_exceeding_a_quota_delays_requests(guarded: Any) -> None:
    async with root(guarded) as log:
        token = await log.create_token("few", "read", requests_per_s=2)
        heavy = await log.create_token("heavy", "write", bytes_per_s=1_000)
        reader = await log.create_token("reader", "read", bytes_per_s=1_000)
    asked = (ask(guarded, "GET /v1/streams", token) for _ in range(20))
    assert {status for status, _ in await asyncio.gather(*asked)} == {200, 429}
    async with AsyncClient([guarded.config.http_url], token=heavy, timeout=20) as log:
        await log.produce("orders", b"x" * 60_000)
        with pytest.raises(Throttled) as refused:
            await log.produce("orders", b"x")
        assert refused.value.retry_after_s is not None
        assert refused.value.retry_after_s > 30
    pages = [await ask(guarded, "GET /v1/streams/{stream}/records", reader) for _ in range(2)]
    assert [status for status, _ in pages] == [200, 429]


async def test_leader_authorizes_forwarded_requests_itself(cluster: Any) -> None:
    """The leader does not trust a forwarding node to identify the caller."""
    leader, follower, _ = cluster
    leader.context.access = Access([ROOT], leader.context.live_replica)
    path = follower.url("/v1/streams/orders")
    headers = {"Cute-Forwarded": "n2"}
    assert (await follower.http.put(path)).status == 401
    assert (await leader.http.put(leader.url("/v1/streams/orders"), headers=headers)).status == 401
    headers = {"Authorization": f"Bearer {ROOT}"}
    assert (await follower.http.put(path, headers=headers)).status == 201


async def test_new_token_is_valid_on_every_node_immediately(cluster: Any) -> None:
    for node in cluster:
        node.context.access = Access([ROOT], node.context.live_replica)
    for number, node in enumerate(cluster):
        async with root(node) as log:
            token = await log.create_token(f"t{number}", "read")
        for other in cluster:
            headers = {"Authorization": f"Bearer {token}"}
            answer = await other.http.get(other.url("/v1/streams"), headers=headers)
            assert answer.status == 200
