"""The hint for a user who names a queue instead of its dead letters."""

from __future__ import annotations

from typing import Any

import pytest

from cute_logger.client import AsyncClient
from cute_logger.node.requests.problems import invalid
from cute_logger.node.requests.writes import jobs
from support.command import cute_here
from support.dead_letters import fail_jobs


@pytest.mark.parametrize(
    "refusal",
    [
        lambda field, detail, **facts: invalid(field, "reworded", **facts),
        lambda field, detail, **facts: invalid(field, detail),
    ],
    ids=["only the reason", "only the wording, as from 0.9.0"],
)
async def test_hint_at_dead_letters_follows_the_reason_or_the_wording(
    node: Any, monkeypatch: pytest.MonkeyPatch, refusal: object
) -> None:
    url = node.config.http_url
    async with AsyncClient([url]) as log:
        await fail_jobs(log, "job", stream="mails", dead="mails.dead")
    monkeypatch.setattr(jobs, "invalid", refusal)
    for command in ("resend", "dismiss"):
        done = await cute_here("group", command, "mails", "0", "--server", url)
        assert "such as mails.dead" in done.stderr
