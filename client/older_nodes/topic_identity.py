"""The id of a topic, for a reader whose node does not send it with the global order."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from ..models.log import LogPage, stream_number


class DescribedId:
    """The id from the topic's description, which is requested if a page suggests a change."""

    def __init__(self, describe: Callable[[], Awaitable[str]]) -> None:
        """`describe` returns the id of the stream that has the topic's name now."""
        self._describe = describe
        self._topic_id = ""
        self._partition_count = -1
        self._partition_ids: set[str] = set()
        """Ids of the partitions that are known to belong to the topic with `_topic_id`."""

    async def of(self, page: LogPage) -> str | None:
        """Return the id of the topic that `page` comes from; None if that has just been replaced.

        Raises UnknownStream.
        """
        ids = {stream_id for _, stream_id in page._sources}
        is_familiar = page.streams == self._partition_count and ids <= self._partition_ids
        if page.gaps or not is_familiar:
            self._topic_id = await self._describe()
            if any(stream_number(each) < stream_number(self._topic_id) for each in ids):
                return None
            self._partition_count = page.streams
            self._partition_ids |= ids
        return self._topic_id
