"""A new client whose only address is an unfit node looks for a better one; `cute` warns."""

from __future__ import annotations

import asyncio

import aiohttp
import pytest

from cute_logger.client import AsyncClient, Client
from cute_logger.client.transport import caller
from cute_logger.client.transport.endpoints import Endpoints
from cute_logger.client.transport.routing import leader_watch
from cute_logger.client.transport.routing.leader_watch import LeaderWatch
from support.command import cute_here

from .conftest import DEADLINE_S
from .test_unfit_nodes import Fault, disk, fault, http, log, make_unfit  # noqa: F401

pytestmark = [pytest.mark.slow]


@pytest.fixture
async def unfit(fault: Fault, log: AsyncClient, http: aiohttp.ClientSession) -> str:  # noqa: F811
    """The URL of an unfit node that has the record `old`, and lacks the record `new`."""
    async with AsyncClient(fault.urls[0], timeout=DEADLINE_S) as client:
        await client.read("s", consistency="linearizable")
    await make_unfit(fault, log, http)
    for url in fault.urls[1:]:
        async with http.get(f"{url}/v1/streams/s/records?consistency=linearizable") as response:
            assert response.ok
    return fault.urls[0]


@pytest.mark.real
@pytest.mark.parametrize("level", ["local", "linearizable"])
async def test_first_reads_go_to_a_better_node(
    unfit: str, level: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(leader_watch, "SEARCH_S", DEADLINE_S)
    monkeypatch.setattr(caller, "FITTER_S", DEADLINE_S)
    async with AsyncClient(unfit, timeout=2 * DEADLINE_S) as client:
        records, newest = await asyncio.gather(
            client.read("s", consistency=level), client.get("s", "k", consistency=level)
        )
    assert (len(records), newest.value) == (2, b"new")

    def read_blocking() -> int:
        with Client(unfit, timeout=2 * DEADLINE_S) as blocking:
            return len(blocking.read("s", consistency=level))

    assert await asyncio.to_thread(read_blocking) == 2
    done = await cute_here("read", "s", "--consistency", level, "--server", unfit)
    assert (done.stdout, done.stderr) == (b"old\nnew\n", "")


@pytest.mark.parametrize("fault", ["not_a_member"], indirect=True)
async def test_command_warns_once_if_it_finds_no_better_node(
    unfit: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Endpoints, "_add_endpoint", lambda *_: None)  # as through a tunnel
    for words, printed in (
        (["read", "s"], b"old\n"),
        (["count", "s"], b"1\n"),
        (["get", "s", "k"], b"old\n"),
    ):
        done = await cute_here(*words, "--consistency", "local", "--server", unfit)
        assert (done.code, done.stdout) == (0, printed)
        assert done.stderr.count(f"the data may be old: {unfit} is not a member") == 1


@pytest.mark.parametrize("fault", ["not_a_member"], indirect=True)
async def test_client_waits_only_once_for_silent_nodes(
    unfit: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    probe, find_fitter, searches = LeaderWatch._probe_node, LeaderWatch.find_fitter, []

    async def probe_forever(watch: LeaderWatch, node: str, *rest: object) -> None:
        await (probe(watch, node, *rest) if node == unfit else asyncio.Event().wait())

    async def count_search(watch: LeaderWatch, node: str, timeout_s: float) -> None:
        searches.append(node)
        await find_fitter(watch, node, timeout_s)

    monkeypatch.setattr(LeaderWatch, "_probe_node", probe_forever)
    monkeypatch.setattr(LeaderWatch, "find_fitter", count_search)
    async with AsyncClient(unfit, timeout=DEADLINE_S) as client:
        for _ in range(3):
            assert len(await client.read("s", consistency="local")) == 1
    assert searches == [unfit]
