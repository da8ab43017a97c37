"""The pages of the global order of one topic, never of a later stream with its name."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing

from ..errors import UnknownStream
from ..models.log import LogPage
from ..older_nodes.topic_identity import DescribedId
from ..record_memory import emptied_on_failure
from .options import LogOptions
from .pages import ReadPages


class NoTopic(Exception):
    """The name that a reader has taken for a topic's is that of a plain stream."""


class TopicPages:
    """One reader's source of pages."""

    def __init__(self, topic: str, read: ReadPages, describe: Callable[[], Awaitable[str]]) -> None:
        """`describe` returns the id of the stream that has the name, or raises UnknownStream."""
        self.topic = topic
        self._read = read
        self._describe = describe
        self._older_nodes = DescribedId(describe)
        self.topic_id: str | None = None
        """The id that the topic must have; by default, the one on the first page."""
        self.is_assumed = False
        """True if no node has said that the name is a topic's."""

    async def read(self, options: LogOptions) -> AsyncGenerator[LogPage]:
        """Yield consecutive pages.

        Raises UnknownStream once the topic is deleted; NoTopic only if it `is_assumed`.
        """
        while True:
            async with aclosing(self._read(options)) as pages:
                async for page in pages:
                    with emptied_on_failure(page.records):
                        if not await self._is_of_topic(page):
                            break
                    yield page
                    del page  # a wait may follow, or a failure whose traceback would keep it
                else:
                    return

    async def _is_of_topic(self, page: LogPage) -> bool:
        """Return False for a first page that must be read again. Raises as `read` does."""
        if page._ids is None:
            found = await self._older_nodes.of(page)
        else:
            found = page._ids.get(self.topic)
        if self.topic_id is None:
            if self.is_assumed and page.streams < 2:
                raise NoTopic
            if found is None:  # it was deleted, or the node has not applied its creation
                self.topic_id = await self._describe()
                return False
            self.topic_id = found
        if found is None:
            raise UnknownStream(f"topic {self.topic} was deleted", facts={"stream": self.topic})
        if found != self.topic_id:
            raise UnknownStream(
                f"{self.topic} has the id {found}, not {self.topic_id}: it was deleted, and another"
                " stream has taken its name, or the reader's cursor is that of another stream",
                code="stream_replaced",
                facts={"id": found},
            )
        return True
