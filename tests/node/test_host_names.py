"""Nodes that know each other by name work while DNS is slow, down or late."""

from __future__ import annotations

import asyncio
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import AsyncExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from cute_logger.node import node as life_cycle
from cute_logger.node.addresses import is_address
from cute_logger.replication.transport import probe
from cute_logger.replication.transport.resolver import Resolver
from support.waiting import until

from .conftest import Node, leading, node_config, serving

pytestmark = pytest.mark.slow


class NameServer:
    """A stand-in for the system's resolver, with one answer for all names."""

    def __init__(self) -> None:
        self.answer: list[str] | int = ["127.0.0.1"]
        """IP addresses, or an error number."""
        self.delay_s = 0.0
        self.queries = 0
        self.responds = threading.Event()
        self.responds.set()
        self._plain = socket.getaddrinfo

    def getaddrinfo(self, host: str, *args: Any, **options: Any) -> Any:
        if is_address(host):
            return self._plain(host, *args, **options)
        self.queries += 1
        self.responds.wait()
        time.sleep(self.delay_s)
        if isinstance(answer := self.answer, int):
            raise socket.gaierror(answer, "no address")
        return [each for ip in answer for each in self._plain(ip, *args, **options)]


@pytest.fixture
def dns(monkeypatch: pytest.MonkeyPatch) -> Iterator[NameServer]:
    server = NameServer()
    monkeypatch.setattr(socket, "getaddrinfo", server.getaddrinfo)
    yield server
    server.responds.set()


async def test_nodes_elect_and_forward_with_slow_lookups(
    dns: NameServer, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    dns.delay_s = 1.2
    configs = {name: node_config(tmp_path / name, insecure=True) for name in ("n1", "n2")}
    members = {name: (f"{name}.test", config.raft[1]) for name, config in configs.items()}
    async with AsyncExitStack() as stack:
        nodes = []
        for name, config in configs.items():
            url = f"http://{name}.test:{config.http[1]}"
            named = replace(config, id=name, cluster=members, http_advertise=url)
            nodes.append(await stack.enter_async_context(serving(named)))
            await nodes[-1].recover()
        await until(lambda: all(node.replica.status.ready for node in nodes))
        await next(node for node in nodes if not node.replica.status.is_leader).create("s")
    slow = {each.host for each in caplog.records if each.msg == "a DNS lookup is slow"}
    assert slow == {"n1.test", "n2.test"}


async def test_running_voter_is_found_with_slow_lookups(dns: NameServer, node: Node) -> None:
    dns.delay_s = probe.RESPONSE_S + 0.1
    state = await probe.probe(
        "n1", ("n1.test", node.config.raft[1]), node.replica.status.cluster_id
    )
    assert state is probe.ProbeResult.HAS_LEADER


@pytest.mark.real
async def test_previous_address_serves_until_the_name_changes_or_goes(dns: NameServer) -> None:
    resolver = Resolver()
    assert await resolver.resolve("n1.test", None) == ["127.0.0.1"]
    dns.responds.clear()
    for _ in range(3):
        assert await resolver.resolve("n1.test", None) == ["127.0.0.1"]
    assert dns.queries <= 2
    dns.answer = socket.EAI_AGAIN
    dns.responds.set()
    async with asyncio.timeout(60):
        while dns.queries < 4:
            assert await resolver.resolve("n1.test", None) == ["127.0.0.1"]
        dns.answer = ["127.0.0.2", "127.0.0.3"]
        while await resolver.resolve("n1.test", None) != dns.answer:
            pass
        dns.answer = socket.EAI_NONAME
        with pytest.raises(OSError, match=r"DNS lookup of n1\.test"):  # noqa: PT012
            while True:
                await resolver.resolve("n1.test", None)


@pytest.mark.parametrize("setting", ["http", "raft"])
async def test_node_waits_for_its_own_name_and_only_a_new_one_gives_up(
    dns: NameServer,
    tmp_path: Path,
    setting: str,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    stops: list[asyncio.Event] = []
    monkeypatch.setattr(life_cycle, "_install_signal_handlers", lambda stop, _: stops.append(stop))
    monkeypatch.setattr(life_cycle, "_raise_file_limit", lambda _: None)
    monkeypatch.setattr(life_cycle, "NEW_NAME_S", 0)
    caplog.set_level("INFO")
    plain = node_config(tmp_path, insecure=True)
    config = replace(plain, **{setting: ("n1.test", getattr(plain, setting)[1])})
    dns.answer = socket.EAI_NONAME
    assert await life_cycle.run_node(config, lambda: config) == 1
    assert all("n1.test" in each.error for each in caplog.records if each.levelname == "ERROR")

    async with leading(plain):
        pass
    running = asyncio.create_task(life_cycle.run_node(config, lambda: config))
    await until(lambda: dns.queries > 2, "a second attempt")
    dns.answer = ["127.0.0.1"]
    await until(lambda: "node started" in caplog.messages)
    stops[-1].set()
    assert await running == 0
