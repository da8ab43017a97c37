"""Consumers learn of new nodes before the last one that they know has gone."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from typing import Any

import confluent_kafka

from cute_logger.client import AsyncClient
from cute_logger.node.kafka.known_nodes import KnownNodes, Members
from support.waiting import DEADLINE_S, until


def members(names: str, down: str = "") -> Members:
    return Members(frozenset(names), frozenset(names) - frozenset(down))


def test_each_replacement_needs_one_refresh() -> None:
    known = KnownNodes()
    steps = ["abc", "abcd", "bcd", "bcd", "bcde", "bcde", "cde", "cdef", "def"]
    refreshed = [names for names in steps if known.needs_refresh(members(names))]
    assert refreshed == ["bcd", "bcde", "cdef"]


def test_restarts_growth_and_shrinking_need_no_refresh() -> None:
    for steps in (
        [members("abc", down="a"), members("abc"), members("abc", down="b"), members("abc")],
        [members("abc"), members("abcd"), members("abcde")],
        [members("abc"), members("ab"), members("a")],
    ):
        known = KnownNodes()
        assert not any(map(known.needs_refresh, steps))


def test_new_node_counts_once_it_is_connected() -> None:
    known = KnownNodes()
    steps = [members("abc"), members("bcd", down="d"), members("bcd")]
    assert [known.needs_refresh(each) for each in steps] == [False, False, True]


async def test_librdkafka_consumer_learns_of_a_replacement(
    cluster: list[Any], joining: Any, tmp_path: Path
) -> None:
    """By itself it would ask only after its refresh interval."""
    leader, follower, _ = cluster
    await leader.create("s")
    await leader.append("s", "a")
    brokers: set[int] = set()
    values: list[bytes] = []

    def note_brokers(statistics: str) -> None:
        brokers.update(each["nodeid"] for each in json.loads(statistics)["brokers"].values())

    async def after_poll(condition: Any) -> bool:
        polled = await asyncio.to_thread(consumer.consume, 10, 0.05)
        values.extend(each.value() for each in polled)
        return bool(condition())

    settings = {"bootstrap.servers": ":".join(map(str, leader.config.http)), "group.id": "g"}
    settings |= {"stats_cb": note_brokers, "statistics.interval.ms": 50, "log_level": 0}
    consumer = confluent_kafka.Consumer(settings | {"topic.metadata.refresh.interval.ms": 3600_000})
    try:
        consumer.assign([confluent_kafka.TopicPartition("s", 0, 0)])
        await until(lambda: after_poll(lambda: values))
        async with (
            joining(leader.config, "n4", tmp_path) as new,
            AsyncClient(leader.config.http_url, timeout=DEADLINE_S) as admin,
        ):
            await admin.add_member("n4", ":".join(map(str, new.config.raft)))
            await admin.remove_member(follower.config.id)
            await until(lambda: after_poll(lambda: 4 in brokers))
            await admin.produce("s", "b")
            await until(lambda: after_poll(lambda: b"b" in values))
    finally:
        await asyncio.to_thread(consumer.close)
    assert values == [b"a", b"b"]
