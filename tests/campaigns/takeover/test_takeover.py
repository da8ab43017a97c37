"""A sample of the takeover campaign that needs neither Java nor Go, and tests of its checks."""

from __future__ import annotations

import itertools
import sys
from pathlib import Path

import pytest

from campaigns.takeover.cases import EVENTS, FATES, Case, cases_of
from campaigns.takeover.owners import OWNERS
from campaigns.takeover.play import play
from campaigns.takeover.results import Result, late_writes, problems_of
from campaigns.takeover.servers import Nodes

SAMPLE = (
    "librdkafka,quiet,AddPartitionsToTxn,nothing",
    "librdkafka-renamed,stalled,Metadata,transfer",
    "consumer,proxy,commit,nothing",
    "worker,frozen,transact,failover",
    "ship,killed,transact,replacement",
)


@pytest.mark.skipif(sys.platform != "linux", reason="needs several loopback addresses")
@pytest.mark.parametrize("case", [*map(Case.parse, SAMPLE)], ids=str)
async def test_program_gets_the_right_result(case: Case, tmp_path: Path) -> None:
    async with Nodes.running(tmp_path, case) as nodes:
        assert await play(case, nodes, tmp_path) == []


def test_cases_of_a_seed_cover_all_pairs_and_can_be_repeated() -> None:
    cases = [*cases_of(0, bool)]
    covered = {pair for case in cases for pair in case.pairs}
    for name, owner in OWNERS.items():
        for values in itertools.product([name], FATES, owner.moments, EVENTS):
            assert covered.issuperset(itertools.combinations(values, 2))
    assert [Case.parse(str(case)) for case in cases] == cases


def results(text: str) -> list[Result]:
    """Parse words such as `3a`: a number and its writer."""
    return [Result(int(word[:-1]), word[-1]) for word in text.split()]


@pytest.mark.parametrize(
    ("program", "text", "problem"),
    [
        ("java", "1a 2a 3b 4b", None),
        ("java", "1a 2a 2b 3b 4b", "expected the results 1-4, got 1-2, 2-4"),
        ("java", "1a 3b 4b", "expected the results 1-4, got 1, 3-4"),
        ("java", "2a 1a 3b 4b", "expected the results 1-4, got 2, 1, 3-4"),
        ("worker", "2a 1a 3b 4b", None),
        ("worker", "2a 1a 3b 4b 2b", "expected the results 1-4, got 1-2, 2-4"),
        ("consumer", "1a 2a 2b 3b 3a 4b", None),
        ("consumer", "1a 3b 4b", "expected the results 1-4, got 1, 3-4"),
        (
            "consumer",
            "1a 1b 2a 2b 3a 3b 4b",
            "consumers a and b worked at once, and repeated 3 records",
        ),
    ],
)
def test_check_allows_only_what_is_guaranteed(program: str, text: str, problem: str | None) -> None:
    assert problems_of(program, results(text), 4) == ([problem] if problem else [])


def test_check_reports_a_write_of_a_replaced_instance() -> None:
    assert late_writes([Result(1, "1"), Result(2, "2")]) == []
    assert late_writes([Result(1, "2"), Result(2, "1")]) == ["a replaced instance wrote 2"]
