"""A disk is rolled back only if Raft can survive that: a majority has the entries that it loses."""

from __future__ import annotations

from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

from cute_logger.replication.raft.journal import RaftJournal
from cute_logger.storage.wal.wal import Wal
from cute_logger.testing.sim.engine.faults.stale_data import DiskSnapshot, StaleDataFaults
from cute_logger.testing.sim.engine.world.disk import SimDisk


def node_with(terms: list[int]) -> SimpleNamespace:
    """Return a running node whose durable log has entries of these terms."""
    disk = SimDisk(Random(1))
    disk.is_usable = True
    wal = Wal.open("/wal", files=disk)
    for index, term in enumerate(terms, start=1):
        wal.append(index, term, b"x")
    flush = wal.begin_flush()
    assert flush is not None
    flush.run()
    wal.end_flush(flush)
    core = SimpleNamespace(journal=RaftJournal(wal))
    return SimpleNamespace(disk=disk, process=SimpleNamespace(core=core))


@pytest.mark.parametrize(
    ("third", "may_forget"),
    [([1, 2], True), ([1, 2, 3], True), ([1], False), ([1, 1], False), ([1, 1, 1], False)],
    ids=["the same", "longer", "shorter", "a deposed leader's", "a deposed leader's, longer"],
)
def test_old_disk_returns_only_if_both_other_nodes_have_its_lost_entries(
    third: list[int], may_forget: bool
) -> None:
    nodes = {"n0": node_with([1, 2]), "n1": node_with([1, 2]), "n2": node_with(third)}
    world: Any = SimpleNamespace(nodes=nodes, node_ids=["n0"])
    fault = StaleDataFaults(world, Random(1), None, may_lose=lambda node: True)
    wal = nodes["n0"].process.core.journal.wal
    assert fault._may_forget(DiskSnapshot(nodes["n0"].disk, wal.term, wal.vote)) is may_forget
