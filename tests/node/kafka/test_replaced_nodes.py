"""Consumers learn of new nodes before the last one that they know has gone."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from cute_logger.client import AsyncClient
from cute_logger.node.kafka.known_nodes import KnownNodes, Members
from support.kafka import kafka
from support.waiting import DEADLINE_S, until

from .test_follower_reads import NOT_LEADER, fetch

pytestmark = pytest.mark.slow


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


async def test_replacement_fails_one_fetch_of_a_consumer_with_epochs(
    cluster: list[Any], joining: Any, tmp_path: Path
) -> None:
    async def is_told_to_refresh() -> bool:
        return (await fetch(end, "", epoch=epoch))["error"] == NOT_LEADER

    leader, follower, _ = cluster
    await leader.create("orders")
    await leader.append("orders", "a")
    epoch = leader.server.broker.topics.leader_epoch("orders")
    async with (
        kafka(leader.config.http) as end,
        kafka(leader.config.http) as without_epochs,
        joining(leader.config, "n4", tmp_path) as new,
        AsyncClient(leader.config.http_url, timeout=DEADLINE_S) as admin,
    ):
        assert (await fetch(end, "", epoch=epoch))["records"]
        assert (await fetch(without_epochs, ""))["records"]
        await admin.add_member("n4", ":".join(map(str, new.config.raft)))
        await admin.remove_member(follower.config.id)
        await until(is_told_to_refresh)
        assert (await fetch(end, "", epoch=epoch))["records"]
        assert (await fetch(without_epochs, ""))["records"]


def test_node_that_is_added_again_under_its_name_counts_as_new() -> None:
    known, names = KnownNodes(), map(frozenset, ("123", "12", "123", "123"))
    found = [known.needs_refresh(Members(each, each)) for each in names]
    assert found == [False, False, True, False]
