from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from cute_logger.testing.cluster import ProcessCluster
from support.processes import PATIENT


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ProcessCluster]:
    """Three running nodes (a leader may still be missing)."""
    processes = ProcessCluster(tmp_path, settings=PATIENT)
    processes.start()
    yield processes
    processes.kill(*processes.processes)


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProcessCluster]:
    """Three nodes for all tests of a file that harm none; each test names its own streams."""
    processes = ProcessCluster(tmp_path_factory.mktemp("shared"), settings=PATIENT)
    processes.start()
    yield processes
    processes.kill(*processes.processes)
