"""The simulator detects deliberate violations of the rules behind the guarantees.

The bugs are in support/mutations, each with the mode in which the simulator must detect it. No seed
is stored, since any change to the code changes what a seed does. Most bugs also have a direct test,
which `detectors.toml` names. `make mutations` runs all of them and prints a table.
"""

from __future__ import annotations

import subprocess
import sys

import pytest

from cute_logger.replication.engine.engine import Engine
from cute_logger.storage.batches.record import decode_rows
from cute_logger.storage.wal.segment import WalWriter
from cute_logger.storage.wal.wal import Wal
from cute_logger.testing.sim.engine.clients.order_readers import OrderReader
from cute_logger.testing.sim.engine.runner import simulate
from support.extent import extent, sampled
from support.mutations import registry
from support.mutations.detectors import DETECTORS, ROOT
from support.mutations.registry import MUTATIONS, SEEDS, play

SAMPLE = (
    "nobody helps with damaged bytes",
    "a fenced lease still commits",
    "a lease is given while somebody holds it",
    "only the first element of an array is indexed",
    "a silent worker keeps its records for ever",
    "replay begins an entry too early",
    "ReadIndex does not ask the others",
    "a follower's request confirms a read among five voters",
    "a confirmed heartbeat counts for a commit",
    "a restored cluster gives out numbers again",
    "a fence is not written down",
)
"""Bugs that test the simulator's checks, and whose runs without the bug are short or shared."""
UNLISTED = MUTATIONS.keys() - DETECTORS.keys()
"""Bugs without a direct test. If the product has one, its seed fails without the injection, too."""
COMMON = sorted(name for name, each in MUTATIONS.items() if not each.is_rare)


@pytest.mark.parametrize("name", sampled(COMMON, UNLISTED.intersection(COMMON).union(SAMPLE)))
def test_simulator_notices_the_injected_bug(name: str) -> None:
    mutation = MUTATIONS[name]
    assert play(mutation), f"{SEEDS} seeds of {mutation.mode_name} passed"


def test_bug_that_the_product_already_has_fails_its_seed(monkeypatch: pytest.MonkeyPatch) -> None:
    mutation = MUTATIONS["the write-ahead log is not fsynced"]
    monkeypatch.setattr(registry, "_controls", {})
    mutation.break_it(monkeypatch)
    with pytest.raises(AssertionError, match="fails without the bug"):
        play(mutation)


def test_each_bug_has_a_test_in_ci_that_fails_with_it() -> None:
    assert DETECTORS.keys() <= MUTATIONS.keys()
    assert not UNLISTED.difference(COMMON), "a rare bug needs a test in detectors.toml"
    command = [sys.executable, "-m", "support.mutations.detectors", *extent(["--quick"], [])]
    done = subprocess.run(command, cwd=ROOT / "tests", capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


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
