"""Every route that accepts `after` or `stream_id` acts on it, including a new one."""

from __future__ import annotations

from typing import Any

import pytest
from aiohttp import web

from cute_logger.node.http import app
from cute_logger.node.http.routes import ROUTES, Route
from cute_logger.node.requests.queries import LevelQuery, Query, StreamQuery
from cute_logger.node.requests.reads import freshness

from ..conftest import Node

FUTURE = "after=999999"
REQUIRED = {"find_newest": "&key=k", "search_records": "&index=i&eq=k"}
"""Parameters without which a request is invalid, by handler."""
BODIES = {"search_by_query": {"any": [[]]}}


@pytest.fixture(autouse=True)
def short_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(freshness, "_DOUBT_S", 0.001)


async def error_code(node: Node, route: Route, parameters: str) -> str | None:
    name = route.handler.__name__
    path = route.path.format(stream="s", group="g", index="i", key="k")
    url = node.url(f"{path}?{parameters}{REQUIRED.get(name, '')}")
    async with node.http.request(route.method, url, json=BODIES.get(name)) as response:
        return None if response.ok else (await response.json(content_type=None))["code"]


@pytest.mark.parametrize(
    ("query", "parameters", "code"),
    [
        (LevelQuery, FUTURE, "not_caught_up"),
        (LevelQuery, "consistency=bounded", "invalid_request"),
        (StreamQuery, "stream_id=another", "stream_replaced"),
    ],
)
async def test_every_route_acts_on_the_parameters_that_it_declares(
    node: Node, query: type[Query], parameters: str, code: str
) -> None:
    await node.create("s")
    routes = [route for route in ROUTES if route.query and issubclass(route.query, query)]
    codes = {(each.method, each.path): await error_code(node, each, parameters) for each in routes}
    assert codes
    assert codes == dict.fromkeys(codes, code)


async def test_new_route_needs_no_checks_in_its_handler(
    start_node: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def list_segments(request: web.Request, query: StreamQuery) -> web.Response:
        return web.json_response([])

    route = Route("GET", "/v1/streams/{stream}/new", list_segments, list, StreamQuery)
    monkeypatch.setattr(app, "ROUTES", (*ROUTES, route))
    monkeypatch.setattr(app, "_ROUTES", app._routes_by_depth())
    node = await start_node()
    stream = await node.call("PUT", "/v1/streams/s", status=201)
    assert await error_code(node, route, f"after=1&stream_id={stream['id']}") is None
    assert await error_code(node, route, FUTURE) == "not_caught_up"
    assert await error_code(node, route, "stream_id=another") == "stream_replaced"


async def test_invalid_arguments_are_refused_before_the_wait(node: Node) -> None:
    for target in (
        "streams?streams=a/b",
        "indexes?streams=a/b",
        "groups?streams=a/b",
        "streams/s/hints?where=%22",
        "streams/s/records?offset=0&timestamp=0",
    ):
        await node.refused("GET", f"/v1/{target}&{FUTURE}", "invalid_request")
