"""The simulator detects deliberate violations of the rules behind the guarantees.

The bugs are in support/mutations, each with the mode in which the simulator must detect it. Bugs
that random runs find too rarely are in tests/replication/raft/ and test_snapshot_rules.py.
`make mutations` runs all of them and prints a table.
"""

from __future__ import annotations

import pytest

from cute_logger.replication.engine.engine import Engine
from cute_logger.storage.batches.record import decode_rows
from cute_logger.storage.wal.segment import WalWriter
from cute_logger.storage.wal.wal import Wal
from cute_logger.testing.sim.engine.clients.order_readers import OrderReader
from cute_logger.testing.sim.engine.runner import simulate
from support.extent import sampled
from support.mutations import every  # noqa: F401
from support.mutations.registry import MUTATIONS, play

SAMPLE = (
    "a repeat is refused for want of room",
    "nothing is ever taken",
    "idempotency keys outlive their stream",
    "log time is the leader's wall clock",
    "a compacted segment is in its place before it is synced",
    "a fetched snapshot is committed before it is synced",
    "a repeat breaks its own condition",
    "nobody helps with damaged bytes",
    "a fenced lease still commits",
    "a lease is given while somebody holds it",
    "a transaction is done up to what is refused",
    "a transaction's key is not looked at",
    "conditions in a transaction are ignored",
    "a search does not look at what the index lacks",
    "an index covers more than is in it",
    "indexes are not in the checkpoint",
    "only the first element of an array is indexed",
    "a silent worker keeps its records for ever",
    "the leader leaves out a record",
    "the write-ahead log is not fsynced",
    "the term is not written down",
    "producers are not in the checkpoint",
    "replay begins an entry too early",
    "ReadIndex does not ask the others",
    "a node says at once that it has caught up",
    "the members are not in the snapshot",
    "a restored cluster gives out numbers again",
    "the feature level is not in the checkpoint",
    "compaction moves records in the order",
    "a fence is not written down",
)
"""Bugs of many modules and kinds of violation, each of which is found within two seconds."""
SEEDS = 30
"""Seeds per bug. A bug that needs more counts as rare: it would delay the tests by minutes."""
COMMON = sorted(name for name, each in MUTATIONS.items() if not each.is_rare)


@pytest.mark.parametrize("name", sampled(sorted(COMMON), SAMPLE))
def test_simulator_notices_the_injected_bug(name: str) -> None:
    mutation = MUTATIONS[name]
    assert play(mutation, SEEDS), f"{SEEDS} seeds of {mutation.mode_name} passed"


@pytest.mark.parametrize("name", sorted(MUTATIONS))
def test_every_mutation_can_be_injected(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Bugs replace functions by name, so a rename fails here, even for bugs that are not run."""
    MUTATIONS[name].break_it(monkeypatch)


def test_records_that_do_not_decode_are_a_violation(monkeypatch: pytest.MonkeyPatch) -> None:
    async def read_garbage(*_: object, **__: object) -> None:
        decode_rows(b"garbage")

    monkeypatch.setattr(OrderReader, "_read_page", read_garbage)
    assert [each.kind for each in simulate("rot", 0).violations] == ["unreadable"]


@pytest.mark.parametrize(
    ("owner", "name"), [(Wal, "open"), (Engine, "_iterate"), (WalWriter, "write")]
)
def test_interruption_is_not_a_violation(
    owner: type, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a bug that is never found would count as detected when the test times out."""

    def interrupt(*_: object, **__: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(owner, name, interrupt)
    with pytest.raises(KeyboardInterrupt):
        simulate("calm", 0)
