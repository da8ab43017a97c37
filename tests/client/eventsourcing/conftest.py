"""Environment variables that point `eventsourcing` applications to the test's cluster."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from cute_logger import Client
from cute_logger.client.eventsourcing import factory
from cute_logger.testing import CuteCluster


@pytest.fixture
def cluster(cute_cluster: CuteCluster, monkeypatch: pytest.MonkeyPatch) -> Iterator[CuteCluster]:
    """An empty cluster. Clients are closed at the end: the library's tests leave them open."""
    clients: list[Client] = []

    def client(*args: Any, **options: Any) -> Client:
        clients.append(Client(*args, **options))
        return clients[-1]

    monkeypatch.setattr(factory, "Client", client)
    monkeypatch.setenv("PERSISTENCE_MODULE", "cute_logger.client.eventsourcing")
    monkeypatch.setenv("CUTE_SERVER", ",".join(cute_cluster.urls))
    yield cute_cluster
    for each in clients:
        each.close()
