from __future__ import annotations

import pytest

from benchmarks.tools import report
from benchmarks.tools.figures import is_calm


def test_a_table_has_a_line_under_its_headings() -> None:
    assert report.table(["a", "b"], [["1", "2"]]) == "| a | b |\n| --- | --- |\n| 1 | 2 |\n"


def test_several_rounds_become_their_median_with_the_extremes() -> None:
    assert report.middle([3000, 1000, 2000]) == "2,000 (1,000–3,000)"
    assert report.middle([0.5]) == "0.5"
    assert report.middle([]) == "-"


@pytest.mark.parametrize(
    ("value", "shown"),
    [(0, "0"), (1234.5, "1,234"), (12.345, "12.3"), (0.01234, "0.0123"), (100.0, "100")],
)
def test_numbers_have_three_digits(value: float, shown: str) -> None:
    assert report.number(value) == shown


def test_writes_count_as_resumed_after_a_second_without_a_gap() -> None:
    moments = [0.1 * i for i in range(100)]
    assert is_calm(moments, 9.95)
    assert not is_calm(moments, 10.5)
    assert not is_calm([at for at in moments if not 9.2 < at < 9.6], 9.95)
    assert not is_calm([], 10.0)
