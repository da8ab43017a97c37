from __future__ import annotations

import asyncio
import json
import signal
import socket
from pathlib import Path

import pytest

from cute_logger.commands.cli.node import up as up_command
from cute_logger.commands.local_cluster import NodeLayout, start_node
from support.command import cute, start_cute
from support.ports import free_ports

pytestmark = [pytest.mark.real, pytest.mark.slow]


def test_a_port_in_use_is_named_with_its_option(tmp_path: Path) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = taken.getsockname()[1]
        arguments = ("up", "--nodes", "1", "--data", str(tmp_path), "--http-port", str(port - 1))
        done = asyncio.run(cute(*arguments))
    assert done.code == 1
    assert f"port {port} (http of n1) cannot be used" in done.stderr
    assert "--http-port" in done.stderr
    assert list(tmp_path.iterdir()) == []


async def test_default_ports_avoid_ports_in_use(tmp_path: Path) -> None:
    """Two clusters with default ports, side by side."""
    ups = [await start_cute("up", "--data", str(tmp_path / name)) for name in ("a", "b")]
    try:
        urls: list[str] = []
        for process in ups:
            assert process.stdout is not None
            async with asyncio.timeout(60):
                while not (line := await process.stdout.readline()).startswith(b"{"):
                    assert line, "it ended before it was ready"
            urls += [node["http"] for node in json.loads(line)["nodes"]]
        assert len(set(urls)) == 6
    finally:
        for process in ups:
            process.terminate()
            await process.communicate()


async def test_up_refuses_overlapping_http_and_raft_ports(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    ports = ("--http-port", str(port), "--raft-port", str(port + 1))
    done = await cute("up", "--json", "--data", str(tmp_path), *ports)
    assert done.code == 1
    assert f"port {port + 2} would serve both HTTP and Raft" in done.stderr


async def test_up_exits_if_a_node_cannot_bind_its_port(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Another program takes the port after `cute up` has checked it."""
    monkeypatch.setattr(up_command, "STUCK_S", 0.2)
    ports = free_ports(4)
    places = [NodeLayout(f"n{i}", ports[i], ports[2 + i], str(tmp_path / f"n{i}")) for i in (0, 1)]
    with socket.create_server(("127.0.0.1", places[1].raft_port)):
        nodes = [await start_node(place, places) for place in places]
        try:
            async with asyncio.timeout(60):
                assert await up_command._supervise(nodes, asyncio.Event(), as_json=True) == 1
        finally:
            for node in nodes:
                node.signal(signal.SIGKILL)
                await node.process.wait()
    printed = json.loads(capsys.readouterr().out)
    assert (printed["ready"], printed["waiting"]["n1"]) == (False, "has ended")
