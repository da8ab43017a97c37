"""The load of the cluster tests detects every way in which a stream can contradict its receipts."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from cute_logger.client import OutcomeUnknown, Refused
from support.history import History

pytestmark = pytest.mark.slow

REFUSED, UNKNOWN = Refused("refused"), OutcomeUnknown("unknown")


async def history_of(*responses: int | Exception) -> History:
    """Record appends of `value 0`, `value 1` and so on. A response is an offset or an error."""
    left = iter(responses)

    async def produce(*_: object, **__: object) -> SimpleNamespace:
        if isinstance(response := next(left), Exception):
            raise response
        return SimpleNamespace(first_offset=response, last_offset=response)

    history = History([], "load")
    for _ in responses:
        await history.append(SimpleNamespace(produce=produce), 1)
    return history


def values(numbers: list[int]) -> list[bytes | None]:
    return [b"value %d" % number for number in numbers]


@pytest.mark.parametrize("served", [[0, 1], [0, 1, 3]])
async def test_append_with_an_unknown_outcome_may_be_stored_or_not(served: list[int]) -> None:
    history = await history_of(0, 1, REFUSED, UNKNOWN)
    history.check(values(served))
    assert (len(history.acknowledged), len(history.refused), history.given_up) == (2, 1, 1)


@pytest.mark.parametrize(
    ("responses", "served", "violation"),
    [
        ([0, 1], [0], "lost: append 1"),
        ([0, 1, UNKNOWN], [0, 2], "lost: append 1"),
        ([0, 1], [0, 1, 1], "doubled: append 1"),
        ([0, UNKNOWN], [0, 1, 1], "doubled: append 1"),
        ([0, UNKNOWN, 1], [0, 1, 2], "moved: append 2"),
        ([0, REFUSED], [0, 1], "refused but written: append 1"),
        ([0], [0, 7], "never sent: b'value 7'"),
        ([1, 0], [1, 0], "out of order: append 1"),
    ],
)
async def test_violation_is_detected(responses: list, served: list[int], violation: str) -> None:
    history = await history_of(*responses)
    with pytest.raises(AssertionError, match=f"^{violation}"):
        history.check(values(served))
