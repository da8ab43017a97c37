"""Limits of the replicated state apply per owner, warn before they refuse,
and are named in errors."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cute_logger.replication.api.limits import limit_usage
from cute_logger.replication.errors import LimitReached, ProducerExpired
from cute_logger.replication.state import groups
from cute_logger.replication.state.commands import RaiseLevel
from cute_logger.replication.state.positions import LowestOffset, Position
from cute_logger.storage.batches.codec import CODEC_KAFKA
from support.applied import Applied, lower
from support.group_feed import GroupFeed


def used(applied: Applied) -> dict[str, tuple[int, dict[str, str]]]:
    return {each.name: (each.used, each.owner) for each in limit_usage(applied.machine)}


def test_stream_at_its_group_limit_does_not_affect_others(monkeypatch: pytest.MonkeyPatch) -> None:
    lower(monkeypatch, "positions", 3)
    feed = GroupFeed()
    for name in ("a", "b", "c"):
        feed.commit(0, group=name)
    refused = feed.commit(0, group="d")
    assert isinstance(refused, LimitReached)
    assert refused.facts == {"limit": "positions", "limit_count": 3}
    assert "3 positions of consumer groups in stream s" in refused.detail
    assert "cute group rm" in refused.detail
    assert feed.commit(0, group="a").offset == 0
    assert feed.commit(0, group="d", stream="t").offset == 0
    assert used(feed)["positions"] == (3, {"stream": "s"})
    assert used(feed)["positions_in_all"] == (4, {})


def test_stream_with_few_groups_has_capacity_regardless_of_others(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    lower(monkeypatch, "positions_in_all", 3)
    monkeypatch.setattr(groups, "IN_STREAM_SURE", 2)
    feed = GroupFeed()
    for name in ("a", "b", "c"):
        feed.commit(0, group=name)
    refused = feed.commit(0, group="d")
    assert isinstance(refused, LimitReached)
    assert refused.facts["limit"] == "positions_in_all"
    assert [feed.commit(0, group=name, stream="t").offset for name in "ab"] == [0, 0]
    assert isinstance(feed.commit(0, group="c", stream="t"), LimitReached)


def test_below_feature_level_6_there_is_one_limit_for_all_streams() -> None:
    feed = GroupFeed()
    feed.machine.set_feature_level(5)
    feed(*(feed.part(0, group=f"g{number}") for number in range(20_000)))
    refused = feed.commit(0, group="new", stream="t")
    assert isinstance(refused, LimitReached)
    assert refused.facts == {"limit": "positions_in_all", "limit_count": 20_000}
    copy = feed.copy()
    assert isinstance(copy.commit(0, group="new"), LimitReached)
    copy(RaiseLevel(6, copy.now))
    assert copy.commit(0, group="new").offset == 0


def test_producer_over_the_stream_limit_gets_the_remedy(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    lower(monkeypatch, "producer_streams", 1)
    feed = GroupFeed()
    feed.append(b"a", producer=(1, 0, 0))
    feed.append(b"b", producer=(1, 0, 1))
    assert isinstance(feed.append(b"c", stream="t", producer=(1, 0, 0)), ProducerExpired)
    feed.machine.set_feature_level(5)  # from 6 on Kafka's producers have no such limit
    refused = feed.append(b"c", stream="t", producer=(1, 0, 0), codec=CODEC_KAFKA)
    assert isinstance(refused, LimitReached)
    assert "1 streams to which producer 1 appends" in refused.detail


def test_idlest_producer_is_evicted_at_the_total_stream_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    lower(monkeypatch, "producer_streams_in_all", 3)
    feed = GroupFeed()
    for producer_id in (1, 2):
        for stream in "st":
            feed.append(b"a", stream=stream, producer=(producer_id, 0, 0))
    assert used(feed)["producer_streams_in_all"] == (2, {})
    copy = feed.copy()
    for each in (feed, copy):
        assert isinstance(each.append(b"b", producer=(1, 0, 1)), ProducerExpired)
        assert each.append(b"b", producer=(2, 0, 1)).first_offset == 2
        assert each.append(b"a", producer=(3, 0, 0)).first_offset == 3
        assert each.append(b"c", producer=(2, 0, 2)).first_offset == 4


@given(st.lists(st.tuples(st.sampled_from("abcdef"), st.none() | st.integers(0, 9))))
def test_most_lagging_group_is_tracked_regardless_of_the_others(
    steps: list[tuple[str, int | None]],
) -> None:
    hindmost, positions = LowestOffset(), dict[str, Position]()
    hindmost._KNOWN, hindmost._KNOWN_MAX = 2, 4
    for group, offset in steps:
        positions[group] = Position(offset)
        hindmost.update(group, offset)
        offsets = [each.offset for each in positions.values() if each.offset is not None]
        assert hindmost.offset(positions, ()) == min(offsets, default=None)
