"""A resend that other groups would get too needs consent, and its dry run names them."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from cute_logger.client import AsyncClient, Forbidden, InvalidRequest, Record
from support.command import Finished, cute_here

WILL = "cute: other groups of orders would get the records too: "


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
            await log.commit_offset(group, "orders@0", 0)
        yield log


async def resend(node: Any, *words: str) -> Finished:
    return await cute_here("group", "resend", "dead", *words, "--server", node.config.http_url)


async def preview(node: Any, *words: str) -> list[str]:
    done = await resend(node, *words, "--dry-run")
    assert done.code == 0, done
    return [line for line in done.stderr.splitlines() if "other groups" in line]


async def test_preview_follows_the_selection(node: Any, log: AsyncClient) -> None:
    await log.commit_offset("audit", "@ord*", 0)
    await log.produce("dead", [letter("mails", "senders")] * 1001)
    await log.produce("dead", [letter("orders", "mailers"), letter("orders", "payments")])
    assert await preview(node) == [f"{WILL}audit, mailers, payments"]
    assert await preview(node, "--until=3") == []
    assert await preview(node, "--group=mailers") == [f"{WILL}audit, payments"]
    assert await preview(node, "1002") == [f"{WILL}audit, mailers"]
    await log.resend("dead", 1002, all_groups=True)
    assert await preview(node, "1002") == []  # a duplicate


@pytest.mark.parametrize("selection", ["--group=mailers", "0"])
async def test_command_needs_all_groups(node: Any, log: AsyncClient, selection: str) -> None:
    await log.produce("dead", letter("orders", "mailers"))
    refused = await resend(node, selection)
    assert refused.code == 1
    assert "(payments)" in refused.stderr
    assert "--all-groups" in refused.stderr
    assert await log.read("orders@0") == []
    assert (await resend(node, selection, "--all-groups")).code == 0
    assert (await resend(node, selection)).code == 0  # a duplicate reaches nobody
    assert len(await log.read("orders@0")) == 1


async def test_group_on_a_pattern_counts_in_python(log: AsyncClient) -> None:
    await log.commit_offset("audit", "@mail*", 0)
    await log.produce("dead", [letter("mails", "senders")] * 2)
    for call in (log.resend("dead", 0), log.resend_all("dead")):
        with pytest.raises(InvalidRequest, match=r"\(audit\)"):
            await call
    assert len(await log.dead_letters("dead")) == 2
    assert [*await log.resend_all("dead", all_groups=True)] == [0, 1]


async def test_groups_of_other_partitions_and_history_do_not_count(
    node: Any, log: AsyncClient, tmp_path: Path
) -> None:
    await log.produce("orders@1", "job")
    copy = "history", "copy", "orders", str(tmp_path / "history"), "--group=copies"
    assert (await cute_here(*copy, "--server", node.config.http_url)).code == 0
    await log.produce("dead", letter("orders@1", "mailers"))
    assert await preview(node) == []
    assert (await resend(node)).code == 0
    assert len(await log.read("orders@1")) == 2


async def test_incomplete_preview_is_reported(
    node: Any, log: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refuse(*_: object, **__: object) -> None:
        raise Forbidden("not for this token")

    await log.produce("dead", letter("mails", "senders"))
    monkeypatch.setattr(AsyncClient, "groups", refuse)
    (note,) = await preview(node)
    assert "could not check" in note
