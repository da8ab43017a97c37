"""The same seed always gives the same run, byte for byte."""

from __future__ import annotations

import os
import subprocess
import sys
from dataclasses import replace

import pytest

from cute_logger.testing.sim.engine.modes import MODES
from cute_logger.testing.sim.engine.runner import Result, simulate
from support.extent import beyond_sample, extent

SHORT = replace(MODES["evil"], duration_s=4.0)
SEED = extent(6, 5)
"""The seed to run. Both restart nodes more than ten times; seed 5 takes three times as long."""

PROGRAM = f"""
from dataclasses import replace
from cute_logger.testing.sim.engine.modes import MODES
from cute_logger.testing.sim.engine.runner import simulate
print(simulate(replace(MODES["evil"], duration_s=4.0), {SEED}).trace_hash)
"""
LAGGING_PROGRAM = """
from cute_logger.testing.sim.engine.runner import simulate
print(simulate("liveness", 543).trace_hash)
"""


def output_of(program: str, hash_seed: str) -> str:
    return subprocess.run(
        [sys.executable, "-c", program],
        env={**os.environ, "PYTHONHASHSEED": hash_seed},
        capture_output=True,
        text=True,
        check=True,
        timeout=600,
    ).stdout.strip()


@pytest.fixture(scope="module")
def first() -> Result:
    return simulate(SHORT, SEED)


def test_a_seed_gives_the_same_run_again_and_another_seed_another_run(first: Result) -> None:
    assert first == simulate(SHORT, SEED)
    assert first.trace_hash != simulate(SHORT, 4).trace_hash


@pytest.mark.parametrize("hash_seed", ["1", beyond_sample("2")])
def test_another_process_with_another_hash_seed_gives_the_same_run(
    first: Result, hash_seed: str
) -> None:
    assert output_of(PROGRAM, hash_seed) == first.trace_hash


def test_run_with_a_lagging_follower_does_not_depend_on_the_hash_seed() -> None:
    # Reading a simulated clock advances it, so even the order in which `any` visits a set matters.
    assert output_of(LAGGING_PROGRAM, "1") == output_of(LAGGING_PROGRAM, "2")


def test_simulation_restores_patched_globals() -> None:
    from pysyncobj import syncobj

    before = syncobj.monotonicTime, syncobj.random
    simulate(SHORT, 3)
    assert (syncobj.monotonicTime, syncobj.random) == before
