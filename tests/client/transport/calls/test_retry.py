from __future__ import annotations

import pytest

from cute_logger.client.errors import (
    ConditionFailed,
    NoLeader,
    OutcomeUnknown,
    ProducerExpired,
    RecordTooLarge,
    Refused,
    Throttled,
    UnknownStream,
)
from cute_logger.client.transport.calls.retry import (
    Attempts,
    Backoff,
    is_retryable,
    pause_s,
    refusal_or_unknown,
)


def test_backoff_doubles_up_to_the_maximum() -> None:
    backoff = Backoff(first_s=0.1, longest_s=1.0)
    assert [backoff.pause_s(n, draw=lambda: 1.0) for n in range(6)] == [
        0.1,
        0.2,
        0.4,
        0.8,
        1.0,
        1.0,
    ]


def test_jitter_reduces_backoff_by_at_most_half() -> None:
    assert Backoff(first_s=0.1).pause_s(0, draw=lambda: 0.0) == pytest.approx(0.05)


def test_a_huge_number_of_rounds_does_not_overflow() -> None:
    assert Backoff(longest_s=1.0).pause_s(100_000, draw=lambda: 1.0) == 1.0


def test_the_time_left_never_falls_below_zero() -> None:
    assert Attempts(deadline=5.0).remaining_s(4.0) == 1.0
    assert Attempts(deadline=5.0).remaining_s(6.0) == 0.0


def test_other_nodes_are_asked_at_once_after_a_503() -> None:
    assert pause_s(NoLeader("?", retry_after_s=1.0), 3, Backoff(), all_tried=False) == 0.0
    assert 0 < pause_s(NoLeader("?", retry_after_s=9.0), 0, Backoff(), all_tried=True) <= 0.05


def test_throttling_is_honoured_immediately() -> None:
    throttled = Throttled("?", retry_after_s=2.0)
    assert pause_s(throttled, 0, Backoff(), all_tried=False) == 2.0


def test_only_retryable_failures_are_retried() -> None:
    assert is_retryable(NoLeader("?"))
    assert is_retryable(OutcomeUnknown("?"))
    assert not is_retryable(UnknownStream("?", retryable=True))


def test_a_refusal_of_the_only_attempt_is_final() -> None:
    refusal = UnknownStream("?")
    assert refusal_or_unknown(refusal, unanswered=False) is refusal


@pytest.mark.parametrize("kind", [UnknownStream, ProducerExpired, NoLeader])
def test_refusal_after_an_unanswered_attempt_is_an_unknown_outcome(kind: type[Refused]) -> None:
    assert isinstance(refusal_or_unknown(kind("?"), unanswered=True), OutcomeUnknown)


def test_refusal_that_applies_to_every_attempt_resolves_the_unanswered_one() -> None:
    refusal = RecordTooLarge("?")
    assert refusal_or_unknown(refusal, unanswered=True) is refusal


def test_failed_offset_condition_is_final_once_the_stream_is_past_it() -> None:
    behind = ConditionFailed("?", facts={"actual": 8})
    ahead = ConditionFailed("?", facts={"actual": 3})

    assert refusal_or_unknown(behind, unanswered=True, if_offset=7) is behind
    assert isinstance(refusal_or_unknown(ahead, unanswered=True, if_offset=7), OutcomeUnknown)
