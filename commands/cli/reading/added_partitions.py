"""The partitions that are added to a stream while a command follows it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from ....client.errors import CuteError
from ....common.partitions import is_bare
from ..shared.changes import print_note

if TYPE_CHECKING:
    from ....client.api.streams import StreamCalls

Follower: TypeAlias = Coroutine[Any, Any, None]

CHECK_S: Final = 5.0


async def follow_partitions(
    client: StreamCalls,
    stream: str,
    followers: Sequence[Follower],
    follow_added: Callable[[str], Follower],
) -> None:
    """Run the `followers` of the known partitions, and one for each added one, until one fails."""
    count = len(followers)
    try:
        async with asyncio.TaskGroup() as tasks:
            for follower in followers:
                tasks.create_task(follower)
            while is_bare(stream):
                added = await _wait_for_more(client, stream, count)
                count += len(added)
                print_note(f"{stream} now has {count} partitions; following all of them")
                for name in added:
                    tasks.create_task(follow_added(name))
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None


async def _wait_for_more(client: StreamCalls, stream: str, count: int) -> Sequence[str]:
    while True:
        await asyncio.sleep(CHECK_S)
        with suppress(CuteError):  # the followers wait out an outage, and report any other error
            if added := (await client.stream(stream)).partitions[count:]:
                return added
