"""The simulated system behaves like the real one or raises an error;
each verdict names its cause."""

from __future__ import annotations

import runpy
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from cute_logger.testing.sim.campaign import rerun_to_confirm
from cute_logger.testing.sim.plan import Outcome, Plan, Verdict
from support.scenarios import assert_pass, play_cases, said

pytestmark = pytest.mark.interpreter

CASES = Path(__file__).with_name("cases.py")
Outcomes = dict[str, Outcome]


@pytest.fixture(scope="module")
def outcomes() -> Outcomes:
    return play_cases(CASES, list(runpy.run_path(str(CASES))["CASES"]))


def test_sockets_asyncio_and_threads_behave_as_the_real_ones(outcomes: Outcomes) -> None:
    program = [sys.executable, "-P", CASES.with_name("behaviours.py")]
    real = subprocess.run(program, capture_output=True, text=True, check=True, timeout=120)
    assert said(outcomes["behaviours"], "app") == ["starts", *real.stdout.splitlines(), "ends"]


def test_time_randomness_and_set_order_are_the_same_in_another_process(
    outcomes: Outcomes,
) -> None:
    first = outcomes["chance"]
    assert said(first, "app")[1:3] == ["2027-01-15 2027-01-15 2027", "1 app"]
    assert_pass([rerun_to_confirm(Plan(str(CASES), [], 1.0), first)])


def test_the_history_has_prints_log_lines_notes_and_calls(outcomes: Outcomes) -> None:
    outcome = outcomes["own_words"]
    assert "produce('orders', 'an order', key='alice') → orders[0]" in said(outcome, "shop")
    lines = said(outcome, "app")
    assert lines[:4] == ["starts", "a print", "INFO a log line order=7", "a note"]
    assert lines[4].startswith("produce('nowhere', 'lost') raises UnknownStream")
    assert lines[5].startswith("raises UnknownStream at cases.py:")
    assert lines[6] == "starts again"
    assert said(outcome, "app2") == ["starts", "mine: formatted", "at exit", "ends"]


def test_a_dead_process_runs_no_finally_and_its_transaction_is_rolled_back(
    outcomes: Outcomes,
) -> None:
    lines = said(outcomes["death"], "app")
    assert lines == ["starts", "1 0", "starts again", "2 0", "finally (0,)", "ends"]


def test_a_program_may_signal_itself(outcomes: Outcomes) -> None:
    told = ["starts", f"handled {signal.SIGUSR1:d}", "stopped True", "starts again", "ends"]
    assert said(outcomes["own_signals"], "app") == told


def test_a_generator_that_another_thread_drops_is_closed_on_its_loop(outcomes: Outcomes) -> None:
    assert "closed on its loop True" in said(outcomes["dropped_generators"], "app")


def test_a_program_waits_for_a_database_that_another_has_locked(outcomes: Outcomes) -> None:
    outcome = outcomes["locked_database"]
    assert_pass([outcome])
    assert said(outcome, "app") == said(outcome, "app2") == ["starts", "ends"]


def test_each_process_has_its_own_modules_and_arguments(outcomes: Outcomes) -> None:
    assert said(outcomes["own_modules"], "app")[1] == "['one'] ['one'] __main__"
    assert said(outcomes["own_modules"], "app2")[1] == "['two'] ['two'] __main__"


@pytest.mark.parametrize("name", ["unclosed_producer", "threads_share_a_worker"])
def test_the_synchronous_client_works(outcomes: Outcomes, name: str) -> None:
    assert_pass([outcomes[name]])


@pytest.mark.parametrize(
    ("name", "verdict", "words"),
    [
        ("passing_state", Verdict.FAIL, "returned False"),
        ("always_with_a_client", Verdict.FAIL, 'assert not log.read("orders")'),
        ("never", Verdict.FAIL, "app keeps ending with KeyError at cases.py:"),
        ("assertion_in_a_program", Verdict.FAIL, "the books do not balance"),
        ("no_record", Verdict.VACUOUS, "no program appended a record"),
        ("no_check", Verdict.VACUOUS, "nothing is checked"),
        ("unknown_host", Verdict.ERROR, "sim.run('bank.invalid', serve)"),
        ("real_socket", Verdict.ERROR, "a real socket is not simulated"),
        ("udp", Verdict.ERROR, "UDP is not simulated"),
        ("pipe", Verdict.ERROR, "waiting for a pipe"),
        ("real_thread", Verdict.ERROR, "use threading.Thread"),
        ("tls", Verdict.ERROR, "TLS is not simulated"),
        ("subprocess", Verdict.ERROR, "app at cases.py:"),
        ("alarm", Verdict.ERROR, "alarms are not simulated"),
        ("other_process", Verdict.ERROR, "signals to other processes"),
        ("unknown_fault", Verdict.ERROR, "lose-node, got 'flood'"),
        ("c_library", Verdict.ERROR, "psycopg opens real sockets: keep the table in sqlite3"),
        ("waiting_scenario", Verdict.ERROR, "only programs can wait"),
        ("no_program", Verdict.ERROR, "the scenario has no program"),
        ("name_twice", Verdict.ERROR, "the name n1 is taken"),
        ("no_function", Verdict.ERROR, "sim.run: expected a function"),
        ("no_file", Verdict.ERROR, "file not found"),
    ],
)
def test_failing_seed_reports_the_reason(
    outcomes: Outcomes, name: str, verdict: Verdict, words: str
) -> None:
    assert outcomes[name].verdict is verdict, outcomes[name].reason
    assert words in outcomes[name].reason
