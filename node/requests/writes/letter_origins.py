"""The rule that keeps a resend from lending its caller's rights to the writer of a dead letter.

Any writer can append a record with the header `cute-stream`, and the cluster does not store who
did. Unless that header is trusted, the stream that it names must still have the letter's job.
"""

from __future__ import annotations

from typing import Final

from cute_logger.common.dead_letters import UNVERIFIED_ORIGIN
from cute_logger.common.partitions import topic_of
from cute_logger.replication.runtime.steps import in_steps

from ..admission.access import Access, Caller
from ..problems import Problem, invalid

_TOKENS_PER_STEP: Final = 100
"""Few, because the first use of a token compiles its patterns."""


async def is_origin_trusted(access: Access, caller: Caller, stream: str, origin: str) -> bool:
    """Return whether `caller` may resend any letter of `stream` to `origin`. Raises NotReady."""
    if access.is_open or not caller.has_all_streams:  # its patterns have chosen the destinations
        return True
    if topic_of(stream) == f"{topic_of(origin)}.dead":
        return True
    async for step in in_steps(access.callers(), _TOKENS_PER_STEP):
        writers = (each for each in step if each.may("write", stream=stream))
        if not all(writer.may("write", stream=origin) for writer in writers):
            return False
    return True


def unverified_origin(stream: str, origin: str) -> Problem:
    """Return the refusal of one letter. After `forbidden`, clients skip all of its origin."""
    streams = f"{topic_of(stream)},{topic_of(origin)}"
    detail = (
        f"the letter may be forged: {origin} does not have its job, and a token that may write to"
        f" {stream} may not write there. If the letter is real, resend it with a token that names"
        f" both streams: cute token create NAME --role write --streams {streams} --groups ''"
    )
    return invalid("offset", detail, reason=UNVERIFIED_ORIGIN)
