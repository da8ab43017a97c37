"""Two teams on one cluster, whose tokens have the same role, and tokens that lack one right."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, NamedTuple

import pytest

from cute_logger.client import AsyncClient

OTHER_TEAM = {"red": "blue", "blue": "red"}


class Patterns(NamedTuple):
    streams: list[str]
    groups: list[str]
    lacks: str
    """The kind of name that they do not match: `stream` or `group`."""


_STREAMS, _GROUPS = ["ord*", "logs"], ["billing"]
NARROW = {
    "no-stream": Patterns(_GROUPS, _GROUPS, "stream"),
    "no-group": Patterns(_STREAMS, _STREAMS, "group"),
    "stream-part": Patterns(["order", "rders", "rder*", "*rder", "log", "ogs"], _GROUPS, "stream"),
    "group-part": Patterns(_STREAMS, ["billin", "illing", "illin*", "*illin"], "group"),
}
"""Patterns that miss only the streams `orders` and `logs`, or only the group `billing`.

They have the name as the wrong kind, or only a part of it.
"""


async def create_narrow_tokens(log: AsyncClient, role: str) -> dict[str, str]:
    """Return a token for each row of `NARROW`."""
    return {
        name: await log.create_token(f"{role}-{name}", role, streams=streams, groups=groups)
        for name, (streams, groups, _) in NARROW.items()
    }


async def create_teams(log: AsyncClient, role: str) -> dict[str, str]:
    """Return a token for each team, which has the stream `TEAM-orders` and the group `TEAM-app`.

    Each group has a position in both streams, so that either right alone would show too much.
    """
    tokens = {}
    for team in OTHER_TEAM:
        own = f"{team}-*"
        tokens[team] = await log.create_token(team, role, streams=own, groups=own)
        await log.create_stream(f"{team}-orders")
        await log.produce(f"{team}-orders", ["a", "b"])
    for team, other in OTHER_TEAM.items():
        await log.commit_offset(f"{team}-app", f"{team}-orders", 1)
        await log.commit_offset(f"{team}-app", f"{other}-orders", 1)
    return tokens


def pair_listings(node: Any, patch: pytest.MonkeyPatch) -> None:
    """Make each listing wait for a second one, so that the two are shared if their keys allow."""
    deliver, both = node.context.listings.deliver, asyncio.Barrier(2)

    @asynccontextmanager
    async def deliver_together(*arguments: Any) -> AsyncIterator[Any]:
        await both.wait()
        async with deliver(*arguments) as delivery:
            yield delivery

    patch.setattr(node.context.listings, "deliver", deliver_together)
