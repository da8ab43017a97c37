"""The hint for a user who names a queue or a group instead of its dead letters."""

from __future__ import annotations

from typing import Any

import pytest

from cute_logger.client import AsyncClient, Record
from cute_logger.client.internal import count_open_letters
from cute_logger.node.requests.problems import invalid
from cute_logger.node.requests.writes import jobs
from support.command import cute_here
from support.dead_letters import fail_jobs
from support.waiting import until

OF_ANOTHER_GROUP = {"cute-stream": "mails", "cute-group": "other"}


async def test_hint_at_dead_letters_follows_the_reason_and_not_the_wording(
    node: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    url = node.config.http_url
    async with AsyncClient([url]) as log:
        await fail_jobs(log, "job", stream="mails", dead="mails.dead")
    monkeypatch.setattr(jobs, "invalid", lambda field, _, **facts: invalid(field, "any", **facts))
    for command in ("resend", "dismiss"):
        done = await cute_here("group", command, "mails", "0", "--server", url)
        assert "such as mails.dead" in done.stderr


@pytest.mark.parametrize(
    "line", ["dead-letters", "resend", "resend 0", "dismiss --all", "dismiss 0"]
)
async def test_name_of_a_group_leads_to_its_dead_letters(node: Any, line: str) -> None:
    url = node.config.http_url
    async with AsyncClient([url]) as log:
        await log.produce("others", Record("", headers=OF_ANOTHER_GROUP), create=True)
        await fail_jobs(log, "job", stream="mails", dead="failed")

        async def are_counted() -> bool:
            return len((await count_open_letters(log)).streams) == 2

        await log.resend("others", 0, all_groups=True)
        await log.produce("others", Record("", headers=OF_ANOTHER_GROUP))
        await until(are_counted)
    command, *words = line.split()
    done = await cute_here("group", command, "g", *words, "--server", url)
    assert (done.code, done.stdout) == (1, b"")
    assert done.stderr.endswith("  g is a group; its open dead letters are in the stream failed\n")


async def test_missing_stream_of_dead_letters_is_not_to_be_created(node: Any) -> None:
    url = node.config.http_url
    async with AsyncClient([url]) as log:
        await log.create_stream("mails")
        await log.commit_offset("mailers", "mails", 0)
    idle = await cute_here("group", "dead-letters", "mailers", "--server", url)
    assert "mailers is a group: expected the stream that its workers name" in idle.stderr
    assert idle.stderr.endswith("such as mails.dead\n")
    unknown = await cute_here("group", "dead-letters", "absent", "--server", url)
    assert (unknown.code, "stream create" in unknown.stderr) == (1, False)
    assert "`cute stream ls`" in unknown.stderr


@pytest.mark.parametrize("line", ["0", "latest", "0 --dry-run"])
async def test_commit_with_swapped_names_says_so(node: Any, line: str) -> None:
    url = node.config.http_url
    async with AsyncClient([url]) as log:
        await log.create_stream("mails")
        await log.commit_offset("mailers", "mails", 0)
    done = await cute_here("group", "commit", "mails", "mailers", *line.split(), "--server", url)
    assert done.code == 1
    assert done.stderr.endswith("mailers is a group: expected the group first, then the stream\n")
    missing = await cute_here("group", "commit", "mailers", "new", *line.split(), "--server", url)
    assert "`cute stream create new`" in missing.stderr
