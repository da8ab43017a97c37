"""A resend names the other groups that get its records."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import pytest

from cute_logger.client import AsyncClient, Forbidden, Record
from support.command import cute_here

WILL = "warning: other groups of orders will get the resent records too: "


def letter(origin: str, group: str) -> Record:
    return Record(b"job", headers={"cute-stream": origin, "cute-group": group, "cute-error": "no"})


@pytest.fixture
async def log(node: Any) -> AsyncIterator[AsyncClient]:
    async with AsyncClient([node.config.http_url]) as log:
        await log.create_stream("orders", partitions=2)
        await log.create_stream("mails")
        await log.create_stream("dead")
        await log.commit_offset("senders", "mails", 0)
        for group in ("mailers", "payments"):
            await log.commit_offset(group, "orders", 0)
        yield log


async def warnings(node: Any, *words: str, **variables: str) -> list[str]:
    server = node.config.http_url
    done = await cute_here("group", "resend", "dead", *words, "--server", server, **variables)
    assert done.code == 0, done
    assert b"other groups" not in done.stdout
    return [line for line in done.stderr.splitlines() if "other groups" in line]


async def test_warning_follows_the_selection(node: Any, log: AsyncClient) -> None:
    await log.commit_offset("audit", "@ord*", 0)
    await log.produce("dead", [letter("mails", "senders")] * 1001)
    await log.produce("dead", [letter("orders", "mailers"), letter("orders", "payments")])
    assert await warnings(node, "--dry-run") == [f"{WILL}audit, mailers, payments"]
    assert await warnings(node, "--until=3") == []
    for mode in ("--dry-run", "--json"):
        assert await warnings(node, "--group=mailers", mode) == [f"{WILL}audit, payments"]
        assert await warnings(node, "1002", mode) == [f"{WILL}audit, mailers"]
    assert await warnings(node, "1002") == []  # a duplicate


async def test_group_without_a_position_in_the_partition_may_get_the_record(
    node: Any, log: AsyncClient
) -> None:
    await log.commit_offset("second", "orders@1", 0)
    await log.produce("dead", letter("orders@1", "mailers"))
    assert await warnings(node) == [f"{WILL}second", f"{WILL}payments".replace("will", "may")]


async def test_incomplete_check_is_reported_and_does_not_stop_the_resend(
    node: Any, log: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refuse(*_: object, **__: object) -> None:
        raise Forbidden("not for this token")

    await log.produce("dead", letter("mails", "senders"))
    (note,) = await warnings(node, "--dry-run", CUTE_TOKEN="any")
    assert "this token may not list" in note
    monkeypatch.setattr(AsyncClient, "groups", refuse)
    (warning,) = await warnings(node)
    assert "could not check" in warning
    assert len(await log.read("mails")) == 1
