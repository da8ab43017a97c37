"""The overload campaign fails for a broken promise, and only reports a missed goal."""

from __future__ import annotations

from dataclasses import replace
from math import inf
from typing import Any

import pytest

from campaigns.overload.verdict import Load, Outcome

TWO_CORES = Outcome(
    route="json",
    loads=(Load(5, 0.51, 300), Load(0.5, 0.5, 10)),
    timeout_s=5,
    light_errors={},
    recovery_s=12,
    elections=0,
    peak_mib=260,
    growth_mib=178,
    acknowledged=100,
    stored=103,
)


def test_missed_goals_are_reported_and_break_no_promise() -> None:
    assert [*TWO_CORES.broken_promises()] == []
    assert [*TWO_CORES.distances()] == [
        "acknowledged 51%: 29 points below 80%",
        "more memory 178 MiB: 114 MiB above 64 MiB",
        "writer's p99 300 ms: 50 ms above 250 ms",
    ]


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"route": "otlp"}, "51% acknowledged at load 5, expected about 80%"),
        ({"loads": [Load(5, 0.3, 10)]}, "30% acknowledged at load 5, expected about 50%"),
        ({"loads": [Load(0.5, 0.1, 10)]}, "20% acknowledged at load 0.5"),
        ({"loads": [Load(5, 1, inf)]}, "the writer's p99 is inf ms"),
        ({"light_errors": {"worker: lost": 2}}, "worker: lost (2 times)"),
        ({"recovery_s": 30}, "no recovery"),
        ({"elections": 2}, "2 elections"),
        ({"peak_mib": 600}, "a node used 600 MiB"),
        ({"stored": 99}, "99 requests stored for 100 acknowledged"),
    ],
)
def test_each_promise_can_fail(change: dict[str, Any], message: str) -> None:
    (broken,) = replace(TWO_CORES, **change).broken_promises()
    assert broken.startswith(message)
