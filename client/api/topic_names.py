"""The names of first partitions in responses that do not show which streams are topics.

Below the feature level of topics, the global order, groups and transactions have the bare name,
which calls refuse. A listing of second partitions tells the topics from the plain streams.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from math import inf
from time import monotonic
from typing import Any, Final, TypeAlias

from ..errors import Refused
from ..models.streams import streams_from
from ..partitions import first_partition, partition_name, topic_name
from ..protocol import wire
from ..transport.calls.call import Call
from ..transport.calls.retry import Attempts
from ..transport.calls.session import Session

REFRESH_S: Final = 3.0
"""Time for which the results of listings are used."""
NAMES_MAX: Final = 8
"""Number of streams above which all topics are listed; proxies limit the length of a URL."""
_ALL_TOPICS: Final = "*@1,_*@1"

Send: TypeAlias = Callable[[Call, Attempts, Callable[[Any], Any]], Awaitable[Any]]


class TopicNames:
    """The streams that recent listings have shown to be topics, or plain."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._is_topic: dict[str, bool] = {}
        self._expires_at = -inf

    async def renames(self, names: Iterable[str], send: Send, attempts: Attempts) -> dict[str, str]:
        """Return `NAME@0` for each of a response's `names` that is a topic's bare name.

        From the level of topics on, the result is empty and costs nothing.
        """
        if self._session.has_topics:
            return {}
        if monotonic() >= self._expires_at:
            self._is_topic, self._expires_at = {}, monotonic() + REFRESH_S
        is_topic = self._is_topic  # a concurrent call may replace it
        bare = {name for name in {*names} if "@" not in name}
        if unknown := bare - is_topic.keys():
            topics = await _list_topics(unknown, send, attempts)
            is_topic.update({name: name in topics for name in unknown})
        return {name: first_partition(name) for name in bare if is_topic[name]}


async def _list_topics(names: set[str], send: Send, attempts: Attempts) -> set[str]:
    """Return at least the topics among `names`, unless the listing is forbidden."""
    patterns = _ALL_TOPICS
    if len(names) <= NAMES_MAX:
        patterns = ",".join(partition_name(name, 1) for name in sorted(names))
    call = Call.read(wire.build_path("v1", "streams"), {"streams": patterns})
    try:
        listed = await send(call, attempts, streams_from)
    except Refused as refusal:
        if refusal.retryable:
            raise
        return set()
    return {topic_name(info.name) for info in listed if "@" in info.name}
