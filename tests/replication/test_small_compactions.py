"""With default settings, a small compacted stream loses its replaced values within a week."""

from __future__ import annotations

from typing import Any

import pytest

from cute_logger.replication.levels import SMALL_COMPACTIONS
from cute_logger.replication.state.commands import CreateStream
from cute_logger.replication.state.settings import with_segment_default
from cute_logger.replication.streams.compaction import schedule
from cute_logger.replication.streams.compaction.schedule import due_segment_ends, pass_for_stream
from support.applied import Applied

from .test_compaction import stream

DAY_MS = 86_400_000
WEEK_MS = 7 * DAY_MS
COMPACT = {"cleanup.policy": "compact", "segment.ms": -1}
BOTH = COMPACT | {"cleanup.policy": "compact,delete"}


@pytest.mark.parametrize(
    ("config", "age_ms", "shown"),
    [
        (COMPACT, WEEK_MS, WEEK_MS),
        (COMPACT | {"retention.ms": DAY_MS}, WEEK_MS, WEEK_MS),
        (COMPACT | {"segment.ms": 30 * DAY_MS}, 30 * DAY_MS, 30 * DAY_MS),
        (BOTH | {"retention.ms": 30 * DAY_MS}, WEEK_MS, WEEK_MS),
        (BOTH | {"retention.ms": DAY_MS}, DAY_MS, -1),
    ],
)
def test_idle_segment_is_closed_and_compacted(config: Any, age_ms: int, shown: int) -> None:
    applied = Applied()
    applied(CreateStream("s", config, applied.now))
    applied.append(b"v")
    streams = applied.machine.streams
    assert [*due_segment_ends(streams.values(), applied.now + age_ms - 1)] == []
    applied.now += age_ms
    assert applied(*due_segment_ends(streams.values(), applied.now)) is True
    assert pass_for_stream(streams["s"], applied.now) is not None
    assert with_segment_default(config, SMALL_COMPACTIONS)["segment.ms"] == shown


def test_default_needs_compaction_and_its_feature_level() -> None:
    before, plain = SMALL_COMPACTIONS - 1, {"cleanup.policy": "delete", "segment.ms": -1}
    assert [*due_segment_ends([stream()], 2 * WEEK_MS, before)] == []
    assert [*due_segment_ends([stream(cleanup_policy="delete")], 2 * WEEK_MS)] == []
    assert pass_for_stream(stream(20), 2 * WEEK_MS, before) is None
    assert with_segment_default(COMPACT, before) == COMPACT
    assert with_segment_default(plain, SMALL_COMPACTIONS) == plain


def test_only_a_small_partition_ignores_the_ratio(monkeypatch: pytest.MonkeyPatch) -> None:
    mostly_clean = stream(20)  # its dirty segment began at 20 ms
    assert pass_for_stream(mostly_clean, 20 + WEEK_MS - 1) is None
    assert pass_for_stream(mostly_clean, 20 + WEEK_MS) is not None
    monkeypatch.setattr(schedule, "SMALL_BYTES", mostly_clean.size_bytes)
    assert pass_for_stream(mostly_clean, 20 + WEEK_MS) is None
