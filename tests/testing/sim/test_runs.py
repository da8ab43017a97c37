"""Runs of many seeds: in pytest, with their output redirected, and interrupted."""

from __future__ import annotations

import os
import re
import shlex
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from support.command import cute_here
from support.extent import beyond_sample
from support.waiting import DEADLINE_S

SCENARIO = """
from cute_logger import Client

def simulate(sim):
    def sell():
        with Client(sim.urls) as log:
            log.produce("orders", "a pear", create=True)
        assert sim.seed != 1, "sold out"

    sim.run("shop", sell)
    sim.eventually(lambda: True)
"""
CUTE_WITH_PROGRESS_AT_EACH_SEED = """
import signal
from cute_logger.commands.cli.main import main
from cute_logger.testing.sim import progress
progress.PROGRESS_S = 0
signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job ignores it
main()
"""
APP = "--app sim_shop.py --faults none --for 1s --first 2"


@pytest.fixture
def scenario(tmp_path: Path) -> Path:
    path = tmp_path / "sim_shop.py"
    path.write_text(SCENARIO)
    return path


@pytest.mark.parametrize(
    ("options", "number"),
    [
        (APP, signal.SIGTERM),
        ("--mode calm", signal.SIGINT),
        beyond_sample(APP, signal.SIGINT),
        beyond_sample("--mode calm", signal.SIGTERM),
    ],
)
def test_signal_ends_the_workers_and_prints_the_count(
    scenario: Path, options: str, number: signal.Signals
) -> None:
    folder = scenario.parent
    command = [sys.executable, "-c", CUTE_WITH_PROGRESS_AT_EACH_SEED, "sim", *options.split()]
    with subprocess.Popen(
        [*command, "--seeds", "9000", "--jobs", "2"],
        cwd=folder,
        env=os.environ | {"TMPDIR": str(folder)},
        stderr=subprocess.PIPE,
        text=True,
        process_group=0,
    ) as process:
        try:
            assert process.stderr is not None
            assert process.stderr.readline() == "1 of 9,000 seeds\n"
            send = os.killpg if number == signal.SIGINT else os.kill  # a terminal signals the group
            send(process.pid, number)
            _, errors = process.communicate(timeout=DEADLINE_S)  # the workers share this pipe
        finally:
            process.kill()
    assert process.returncode == (130 if number == signal.SIGINT else -signal.SIGTERM)
    assert re.search(r"interrupted after [1-9]\d* of 9,000 seeds, 0 failed", errors)
    assert "Traceback" not in errors
    assert not [*folder.glob("cute-sim-*"), *folder.glob("pymp-*")]


async def test_fixture_fails_with_the_command_that_replays_the_seed(
    cute_sim: Callable[..., None], scenario: Path
) -> None:
    cute_sim(scenario, seeds=1, faults="none", seconds=1)
    with pytest.raises(pytest.fail.Exception, match=r"FAIL in seed 1: .* sold out") as failure:
        cute_sim(scenario, first=1, seconds=1)
    _, *history, command = str(failure.value).splitlines()
    assert "--faults recommended" in command
    replay = await cute_here(*shlex.split(command)[1:])
    assert replay.code == 1
    assert "\n".join(history) in replay.stdout.decode()


def test_fixture_refuses_bad_arguments(cute_sim: Callable[..., None]) -> None:
    with pytest.raises(ValueError, match="seeds: expected an integer of at least 1, got 0"):
        cute_sim("bank.py", seeds=0)
    with pytest.raises(ValueError, match=r"expected one of .*, got 'some'"):
        cute_sim("bank.py", faults="some")
    with pytest.raises(FileNotFoundError, match=r"sim/missing\.py"):
        cute_sim("missing.py")
