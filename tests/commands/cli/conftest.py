"""Fixtures for scripted nodes, and for a real one."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator

import pytest

from cute_logger.client import Client
from cute_logger.testing.cluster import ProcessCluster
from support.scripted_node import ScriptedNode


@pytest.fixture
async def node() -> AsyncIterator[ScriptedNode]:
    scripted = ScriptedNode()
    await scripted.start()
    yield scripted
    await scripted.stop()


@pytest.fixture(scope="session")
def real_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProcessCluster]:
    node = ProcessCluster(tmp_path_factory.mktemp("node"), 1)
    node.start()
    asyncio.run(node.leader())
    yield node
    node.stop()


@pytest.fixture
def url(real_node: ProcessCluster) -> Iterator[str]:
    """The URL of a real node without streams, shared by all tests."""
    yield real_node.urls[0]
    with Client(real_node.urls) as log:
        for stream in log.streams():
            if "@" not in stream.name:
                log.delete_stream(stream.name)
        for group in log.groups():
            log.delete_group(group.name)
