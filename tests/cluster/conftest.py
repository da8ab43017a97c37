from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from cute_logger.testing.cluster import ProcessCluster
from support.processes import PATIENT


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ProcessCluster]:
    """Three running nodes, which may not have elected a leader yet."""
    processes = ProcessCluster(tmp_path, settings=PATIENT)
    processes.start()
    yield processes
    processes.kill(*processes.processes)


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProcessCluster]:
    """Three nodes shared by a file's non-destructive tests; each test uses its own streams."""
    processes = ProcessCluster(tmp_path_factory.mktemp("shared"), settings=PATIENT)
    processes.start()
    yield processes
    processes.kill(*processes.processes)
