"""The drill's checks detect every kind of violation, and report no false ones."""

from __future__ import annotations

import json
from collections.abc import Callable
from math import inf

import pytest

from cute_logger.testing.drill.checks import check_history
from cute_logger.testing.drill.observations import (
    Append,
    Observations,
    Read,
    ServedRecords,
    record_digest,
)
from cute_logger.testing.drill.workload import _record_ack
from cute_logger.testing.sim.engine.checks.history import Outcome

A, B, C, D = (record_digest(value) for value in (b"a", b"b", b"c", b"d"))
NODES = ("n1", "n2", "n3")


class Past:
    """A history of three sequential appends: `a` and `b` were acknowledged, the outcome of `c` is
    unknown, and all nodes serve `a b c`."""

    def __init__(self) -> None:
        self.seen = Observations()
        self.a, self.b, self.c = (self.begun(mark, at) for mark, at in ((A, 1), (B, 2), (C, 3)))
        self.a.acknowledged(0, 1.5)
        self.b.acknowledged(1, 2.5)
        self.served = {node: [A, B, C] for node in NODES}
        self.read(4, 3)
        self.read(4, 3, "reader")

    def begun(self, mark: bytes, at: float) -> Append:
        return self.seen.append("orders", Append([mark], at))

    def read(self, began: float, end: int, session: str | None = None) -> None:
        self.seen.reads["orders"].append(Read(began, began + 0.5, end, session))

    def serve(self, *marks: bytes, by: tuple[str, ...] = NODES) -> None:
        self.served |= {node: [*marks] for node in by}

    def kinds(self) -> set[str]:
        contents = {node: ServedRecords(0, marks) for node, marks in self.served.items()}
        return {each.kind for each in check_history(self.seen, {"orders": contents}, "orders")}


def refuse_c(past: Past) -> None:
    past.c.outcome = Outcome.REFUSED


def acknowledge_in_wrong_order(past: Past) -> None:
    past.b.acknowledged(2, 2.5)
    past.c.acknowledged(1, 3.5)
    past.serve(A, C, B)


def read_behind_own_append(past: Past) -> None:
    past.b.session = "writer"
    past.read(3, 1, "writer")


def begin_before_the_end(past: Past) -> None:
    acknowledge_in_wrong_order(past)
    past.c.began = 2.4


WRONG: dict[str, tuple[Callable[[Past], object], set[str]]] = {
    "the newest acknowledged record is gone": (lambda past: past.serve(A), {"lost"}),
    "all records are gone": (lambda past: past.serve(), {"lost"}),
    "another record is in its place": (lambda past: past.serve(A, C), {"lost"}),
    "records have changed places": (lambda past: past.serve(B, A, C), {"moved", "out of order"}),
    "a record was put in before": (lambda past: past.serve(C, A, B), {"moved", "out of order"}),
    "an acknowledged record is there twice": (lambda past: past.serve(A, B, C, A), {"doubled"}),
    "an unknown one is there twice": (lambda past: past.serve(A, B, C, C), {"doubled"}),
    "a refused record is there": (refuse_c, {"refused but written"}),
    "nobody has sent it": (lambda past: past.serve(A, B, C, D), {"never sent"}),
    "a later append lies before": (acknowledge_in_wrong_order, {"out of order"}),
    "a linearizable read misses the newest": (lambda past: past.read(5, 1), {"stale"}),
    "a session sees less than before": (
        lambda past: past.read(5, 2, "reader"),
        {"back in time"},
    ),
    "a session misses what it has written": (read_behind_own_append, {"back in time"}),
    "a linearizable read misses what another one saw": (
        lambda past: past.read(5, 2),
        {"stale"},
    ),
    "one node lacks the last record": (
        lambda past: past.serve(A, B, by=("n3",)),
        {"replicas unequal"},
    ),
    "one node has other bytes": (
        lambda past: past.serve(A, D, C, by=("n2",)),
        {"never sent", "replicas unequal"},
    ),
}
RIGHT: dict[str, Callable[[Past], object]] = {
    "all is there": lambda past: None,
    "an unknown append is not there": lambda past: past.serve(A, B),
    "appends at the same time have any order": begin_before_the_end,
    "a read may miss what is acknowledged meanwhile": lambda past: past.read(2.4, 1),
    "another session may be behind": lambda past: past.read(5, 1, "another one"),
    "of reads at the same time one may see less": lambda past: past.read(4.4, 2, "reader"),
}


@pytest.mark.parametrize("what", WRONG)
def test_checker_detects_the_violation(what: str) -> None:
    do, kinds = WRONG[what]
    past = Past()
    do(past)
    assert past.kinds() == kinds


@pytest.mark.parametrize("what", RIGHT)
def test_checker_accepts_valid_behaviour(what: str) -> None:
    past = Past()
    RIGHT[what](past)
    assert past.kinds() == set()


def test_only_the_new_end_of_a_preexisting_stream_is_checked() -> None:
    past = Past()
    other = past.seen.append("old", Append([A, B], -inf))
    other.acknowledged(70, 5)
    for marks, kinds in (([A, B], set()), ([B, A], {"moved"})):
        contents = {
            "orders": {"n1": ServedRecords(0, [A, B, C])},
            "old": {"n1": ServedRecords(70, marks)},
        }
        assert {each.kind for each in check_history(past.seen, contents, "orders")} == kinds


@pytest.mark.parametrize(
    ("fields", "values", "kinds"),
    [
        ({}, [b"a"], []),
        ({"key": "c7"}, [b"a"], []),
        ({"key": "c8"}, [b"a"], ["lost"]),
        ({"key": None}, [b"a"], ["lost"]),
        ({}, [b"b"], ["lost"]),
        ({}, [b"b", b"a"], ["moved"]),
        ({}, [b"a", b"a"], ["doubled"]),
    ],
)
def test_key_is_compared_only_if_the_command_prints_it(
    fields: dict[str, str | None], values: list[bytes], kinds: list[str]
) -> None:
    seen = Observations()
    _record_ack(json.dumps({"stream": "orders", "offset": 0, "value": "a"} | fields).encode(), seen)
    marks = [record_digest(value, b"c7") for value in values]
    served = ServedRecords(0, marks, value_marks=[record_digest(value) for value in values])
    contents = {"orders": {"n1": served}, "own": {"n1": ServedRecords(0, [])}}
    assert [each.kind for each in check_history(seen, contents, "own")] == kinds
