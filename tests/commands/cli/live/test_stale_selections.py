"""A removal selects by the latest state, also at a follower that lags."""

from __future__ import annotations

import asyncio

import pytest

from cute_logger.commands.admin import calls
from cute_logger.commands.cli.group import rm as group_rm_command
from cute_logger.commands.cli.stream import command as streams_command
from support.command import Finished, cute_here

pytestmark = [pytest.mark.real, pytest.mark.slow]


@pytest.fixture(autouse=True)
def no_time_for_warnings(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the follower lag for longer than the lookups for a warning wait."""
    monkeypatch.setattr(calls, "ADVISORY_S", 0)


def at_follower(cluster, line: str) -> Finished:
    return asyncio.run(cute_here(*line.split(), "--server", cluster.url(cluster.followers[0])))


def test_group_that_has_just_become_active_is_not_idle(cute_cluster) -> None:
    log = cute_cluster.client(read_from="leader")
    log.create_stream("s")
    for group in ("active", "unused"):
        log.commit_offset(group, "s", 0)
    cute_cluster.hold_back()
    log.produce("s", "reminder", delay=3600)
    with log.work("s", group="active", until_empty=True) as jobs:
        assert list(jobs) == []

    done = at_follower(cute_cluster, "group rm * --idle 1ms --yes")
    assert done.code == 0, done.stderr
    assert [group.name for group in log.groups()] == ["active"]


def test_group_that_becomes_active_during_the_prompt_stays(cute_cluster, monkeypatch) -> None:
    log = cute_cluster.client(read_from="leader")
    log.create_stream("s")
    for group in ("active", "unused"):
        log.commit_offset(group, "s", 0)
    cute_cluster.hold_back()

    def work(*_: object) -> None:
        log.produce("s", "reminder", delay=3600)
        with log.work("s", group="active", until_empty=True) as jobs:
            assert list(jobs) == []
        log.commit_offset("unlisted", "s", 0)

    monkeypatch.setattr(group_rm_command, "can_prompt", lambda: True)
    monkeypatch.setattr(group_rm_command, "confirm", work)
    done = at_follower(cute_cluster, "group rm * --idle 1ms")
    assert [group.name for group in log.groups()] == ["active", "unlisted"]
    assert (done.code, "active was not deleted" in done.stderr) == (1, True)


@pytest.mark.parametrize("pattern", ["chat-*", "chat-1,chat-2"])
def test_new_stream_is_removed_with_the_others(cute_cluster, pattern: str) -> None:
    log = cute_cluster.client(read_from="leader")
    log.create_stream("chat-1")
    cute_cluster.hold_back()
    log.create_stream("chat-2")

    done = at_follower(cute_cluster, f"stream rm {pattern} --yes")
    assert (done.code, log.streams("chat-*")) == (0, []), done.stderr


def test_stream_that_is_recreated_during_the_prompt_stays(cute_cluster, monkeypatch) -> None:
    log = cute_cluster.client(read_from="leader")
    log.create_stream("chat-1")
    cute_cluster.hold_back()

    def recreate(*_: object) -> None:
        log.delete_stream("chat-1")
        log.produce("chat-1", "new", create=True)

    monkeypatch.setattr(streams_command, "can_prompt", lambda: True)
    monkeypatch.setattr(streams_command, "confirm", recreate)
    done = at_follower(cute_cluster, "stream rm chat-*")
    assert (done.code, "it was recreated" in done.stderr) == (1, True)
    assert len(log.read("chat-1")) == 1


@pytest.mark.parametrize(("line", "count"), [("create s user key --replace", 1), ("rm s user", 0)])
def test_change_of_an_index_covers_added_partitions(cute_cluster, line: str, count: int) -> None:
    log = cute_cluster.client(read_from="leader")
    log.create_stream("s")
    log.create_index("s", "user", "value:/user")
    cute_cluster.hold_back()
    partitions = log.alter_stream("s", partitions=2).partitions
    assert len(cute_cluster.client(read_from="followers").streams()) == 1

    done = at_follower(cute_cluster, f"index {line} --all-partitions")
    assert done.code == 0, done.stderr
    assert [[each.on for each in log.indexes(name)] for name in partitions] == [["key"] * count] * 2
