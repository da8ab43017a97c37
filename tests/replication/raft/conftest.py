from __future__ import annotations

from collections.abc import Iterator

import pytest

from cute_logger.testing.sim.engine.patching import simulated_time_and_randomness
from support.raft_rules import RaftNode


@pytest.fixture
def node() -> Iterator[RaftNode]:
    node = RaftNode()
    with simulated_time_and_randomness(node.monotonic, seed=1):
        node.restart()
        yield node
