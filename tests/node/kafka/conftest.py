"""Nodes whose cluster is at an older feature level."""

from __future__ import annotations

from typing import Any

import pytest

from cute_logger.node.kafka import hangups
from cute_logger.replication.engine import engine
from cute_logger.replication.levels import NEWEST_LEVEL


@pytest.fixture(autouse=True)
def patient_with_offsets(monkeypatch: pytest.MonkeyPatch) -> None:
    """A test may take its time between AddOffsetsToTxn and the offsets."""
    monkeypatch.setattr(hangups, "OFFSETS_S", 600)


@pytest.fixture
async def old_node(start_node: Any, monkeypatch: pytest.MonkeyPatch) -> Any:
    """A node at feature level 5, as in a cluster with a node of 0.2.0."""
    return await node_at(5, start_node, monkeypatch)


@pytest.fixture(params=[5, NEWEST_LEVEL], ids="level {}".format)
async def any_node(request: Any, start_node: Any, monkeypatch: pytest.MonkeyPatch) -> Any:
    return await node_at(request.param, start_node, monkeypatch)


async def node_at(level: int, start_node: Any, patch: pytest.MonkeyPatch) -> Any:
    patch.setattr(engine, "NEWEST_LEVEL", level)
    node = await start_node()
    await node.until(lambda: node.replica.status.cluster().feature_level == level)
    return node
