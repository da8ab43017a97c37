"""The server-side assignors of Kafka's consumer protocol."""

from __future__ import annotations

import random

import pytest

from cute_logger.common.partitions import stored_partition
from cute_logger.node.kafka.groups.assignors import (
    ASSIGNORS,
    Topic,
    assign_ranges,
    assign_uniformly,
)


def topic(name: str, count: int, subscribers: object) -> Topic:
    return Topic([stored_partition(name, index) for index in range(count)], tuple(subscribers))


def as_sets(targets: object) -> dict[str, set[str]]:
    return {member: set(streams) for member, streams in targets.items()}


@pytest.mark.parametrize("assignor", ASSIGNORS)
def test_each_partition_goes_to_one_subscriber_and_stays_there(assignor: str) -> None:
    chance, targets = random.Random(assignor), {}
    for _ in range(300):
        members = sorted(chance.sample("abcdefgh", chance.randint(1, 8)))
        topics = [
            topic(name, chance.randint(1, 12), sorted({*chance.choices(members, k=3)}))
            for name in chance.sample("uvwxyz", 4)
        ]
        targets = ASSIGNORS[assignor](topics, {each: targets.get(each, ()) for each in members})
        owners = {stream: member for member in members for stream in targets[member]}
        assert sum(map(len, targets.values())) == sum(len(each.streams) for each in topics)
        for streams, subscribers in topics:
            assert {owners[stream] for stream in streams} <= set(subscribers)
            if assignor == "uniform":
                heaviest = max(len(targets[owners[stream]]) for stream in streams)
                assert heaviest <= min(len(targets[each]) for each in subscribers) + 1
        assert as_sets(ASSIGNORS[assignor](topics, targets)) == as_sets(targets)


def test_uniform_moves_only_the_share_of_a_member_that_joins_or_leaves() -> None:
    targets: dict[str, set[str]] = {}
    for members in ("a", "ab", "abc", "abcd", "abcde", "acde", "ace"):
        topics = [topic(name, 20, members) for name in "xyz"]
        before = {each: targets.get(each, set()) for each in members}
        has_joined, targets = len(members) > len(targets), as_sets(assign_uniformly(topics, before))
        assert {len(each) for each in targets.values()} == {60 // len(members)}
        for each in members[:-1]:
            assert targets[each] <= before[each] if has_joined else targets[each] >= before[each]


def test_range_keeps_equal_partition_numbers_together() -> None:
    targets = assign_ranges([topic(name, 3, "ab") for name in "xy"], {"a": (), "b": ()})
    assert targets == {"a": ["x", "x@1", "y", "y@1"], "b": ["x@2", "y@2"]}
