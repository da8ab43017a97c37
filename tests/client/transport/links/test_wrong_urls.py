"""The client's first address points to another service, and its second to a node."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
from aiohttp import web

from cute_logger.client import AsyncClient, ClusterUnreachable, OutcomeUnknown
from cute_logger.client.transport.links.lifetime import Lifetime
from support.scripted_node import ScriptedNode

pytestmark = pytest.mark.slow


@asynccontextmanager
async def something_else(status: int) -> AsyncIterator[str]:
    """A web server that gives the same response to every request."""

    async def answer(request: web.Request) -> web.Response:
        return web.Response(status=status, text="<h1>Welcome</h1>", content_type="text/html")

    app = web.Application()
    app.router.add_route("*", "/{rest:.*}", answer)
    runner = web.AppRunner(app, shutdown_timeout=0.1)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    yield f"http://127.0.0.1:{runner.addresses[0][1]}"
    await runner.cleanup()


@asynccontextmanager
async def something_without_http() -> AsyncIterator[str]:
    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(1)
        writer.write(b"-ERR unknown command\r\n")
        writer.close()

    server = await asyncio.start_server(answer, "127.0.0.1", 0)
    yield f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
    server.close()


async def check_it_is_no_hindrance(wrong: str, node: ScriptedNode) -> None:
    async with AsyncClient([wrong, node.url], timeout=10) as log:
        assert (await log.produce("s", "a")).first_offset == 0
        assert [record.value for record in await log.read("s")] == [b"a"]
    async with AsyncClient([wrong, node.url], timeout=10) as log:
        assert [record.value for record in await log.read("s")] == [b"a"]


@pytest.mark.parametrize("status", [200, 204, 302, 400, 401, 403, 404, 405, 501, 502])
async def test_client_skips_a_foreign_web_server(status: int, node: ScriptedNode) -> None:
    async with something_else(status) as wrong:
        await check_it_is_no_hindrance(wrong, node)


async def test_client_skips_a_non_http_server(node: ScriptedNode) -> None:
    async with something_without_http() as wrong:
        await check_it_is_no_hindrance(wrong, node)


@pytest.mark.real
@pytest.mark.parametrize("wrong", ["http://no-such-name.invalid:1", "localhost:9", "https://{}"])
async def test_client_skips_an_address_without_a_listener(wrong: str, node: ScriptedNode) -> None:
    await check_it_is_no_hindrance(wrong.format(node.url.removeprefix("http://")), node)


async def test_error_describes_what_answered_instead_of_a_node() -> None:
    async with something_else(404) as wrong, AsyncClient([wrong], timeout=3) as log:
        with pytest.raises(ClusterUnreachable, match="not from a node: HTTP status 404"):
            await log.produce("s", "a")


async def test_request_forwarded_by_a_proxy_may_have_been_applied() -> None:
    async with something_else(502) as proxy, AsyncClient([proxy], timeout=3) as log:
        with pytest.raises(OutcomeUnknown):
            await log.produce("s", "a", idempotency_key="k")


async def test_timeout_between_attempts_reports_the_last_error(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def oversleep(*_: object) -> None:
        await asyncio.sleep(3.1)

    monkeypatch.setattr(Lifetime, "sleep", oversleep)
    async with something_else(404) as wrong, AsyncClient(wrong) as log:
        with pytest.raises(ClusterUnreachable, match="not from a node: HTTP status 404"):
            await log.produce("s", "a", timeout=3)
