"""Simulated whole nodes with real clients keep their guarantees,
and deliberate bugs are detected."""

from __future__ import annotations

import json
from collections.abc import Iterable
from pathlib import Path

import pytest

from cute_logger.testing.sim.plan import USUAL_FAULTS, Outcome, Verdict
from support.command import cute_here
from support.extent import beyond_sample, extent, sampled
from support.mutations import front_ends
from support.scenarios import assert_pass, play

SEEDS = 150


@pytest.mark.timeout(1800)
async def test_seeds_pass_and_repeat() -> None:
    seeds, period = extent(("2", "3s"), ("100", "15s"))
    options = ("--seeds", seeds, "--for", period, "--jobs", "1", "--json")
    done = await cute_here("sim", "--mode", "whole", *options)
    result = json.loads(done.stdout)
    assert (done.code, result["verdict"], result["reason"]) == (0, "PASS", None)
    assert result["records"] > 0
    assert result["faults"] > 0


@pytest.mark.parametrize(("fault", "kept"), [("restore", "before"), beyond_sample("make-anew", "")])
def test_replacement_cluster_keeps_the_data_of_its_backup(
    tmp_path: Path, fault: str, kept: str
) -> None:
    scenario = tmp_path / "sim_replaced.py"
    scenario.write_text(f"""
import time
from cute_logger import Client

def append(sim):
    with Client(sim.urls) as log:
        log.create_stream("words")
        log.produce("words", "before")
        first = log.cluster().cluster_id
        while not sim.is_replaced:
            time.sleep(0.1)
        log.create_stream("words")
        log.produce("words", "after")
        assert log.cluster().cluster_id != first

def simulate(sim):
    sim.run("app", append, sim)
    sim.eventually(lambda log: b"".join(r.value for r in log.read("words")) == b"{kept}after")
""")
    assert_pass(play(scenario, [0], [fault], 7))


def test_partitioned_node_does_not_report_tokens_or_worker_streams_as_unknown() -> None:
    outcomes = play(Path(__file__).with_name("cut_off.py"), [0, 1], [], 1)
    assert_pass(outcomes)
    assert not any("SaslAuthenticationFailed" in line for o in outcomes for line in o.history)


@pytest.mark.parametrize("name", front_ends.BUGS)
def test_every_bug_still_fits_the_code(name: str) -> None:
    """Most bugs run only in `make test-all`, so a change of their function must fail here."""
    function, code = front_ends.compile_bug(front_ends.BUGS[name])
    assert code != function.__code__


@pytest.mark.parametrize("name", sampled(front_ends.BUGS, ["events resume at Last-Event-ID"]))
@pytest.mark.timeout(1800)
def test_simulator_notices_the_injected_bug(name: str, tmp_path: Path) -> None:
    def played(function: str, seeds: Iterable[int]) -> list[Outcome]:
        scenario = tmp_path / f"sim_{function}.py"
        loading = f"runpy.run_path({front_ends.__file__!r})"
        scenario.write_text(f"import runpy\nsimulate = {loading}[{function!r}]({name!r})\n")
        return play(scenario, seeds, front_ends.BUGS[name].faults.split() or USUAL_FAULTS)

    last = played("with_bug", range(SEEDS))[-1]
    print(f"noticed in seed {last.seed}: {last.reason}")  # noqa: T201  # for `pytest -s`
    assert last.verdict is Verdict.FAIL, last.reason
    assert "Traceback" not in last.reason, "the bug was to be silent"
    assert_pass(played("without_bug", [last.seed]))
