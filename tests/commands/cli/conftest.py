"""Fixtures for scripted nodes, and for a real one."""

from __future__ import annotations

import asyncio
import shlex
from collections.abc import AsyncIterator, Iterator

import pytest

from cute_logger.client import AsyncClient, Client
from cute_logger.commands.admin import calls
from cute_logger.common.partitions import topic_of
from cute_logger.testing.cluster import ProcessCluster
from support.command import Finished, cute_here
from support.patience import relax
from support.scripted_node import ScriptedNode


@pytest.fixture(autouse=True)
def patient_warnings(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the lookups for warnings finish on a slow machine."""
    relax(monkeypatch, calls, ADVISORY_S=20.0)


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
        for name in sorted({topic_of(each.name) for each in log.streams()}):
            log.delete_stream(name)
        for group in log.groups():
            log.delete_group(group.name)


@pytest.fixture
async def client(url: str) -> AsyncIterator[AsyncClient]:
    async with AsyncClient([url]) as log:
        yield log


@pytest.fixture
def shell(url: str):
    """A function that runs a command line of `cute` against the real node."""

    async def run(line: str, stdin: bytes = b"") -> Finished:
        return await cute_here("--server", url, *shlex.split(line), stdin=stdin)

    return run
