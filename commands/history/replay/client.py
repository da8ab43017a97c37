"""The clients that read trimmed records from a location."""

from __future__ import annotations

import os
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from functools import partial
from typing import Any, NoReturn

from cute_logger.client.api.partial_results import PartialResults
from cute_logger.client.api.read_options import ReadOptions
from cute_logger.client.async_client import AsyncClient
from cute_logger.client.errors import InvalidRequest
from cute_logger.client.global_order.options import LogOptions
from cute_logger.client.global_order.pages import ReadPages
from cute_logger.client.global_order.topic_pages import TopicPages
from cute_logger.client.models.descriptions import StreamInfo
from cute_logger.client.models.log import LogPage
from cute_logger.client.models.streams import Page
from cute_logger.client.sync_client import Client

from ...backup.location import BackupLocation, InvalidLocation, parse_location
from ..cluster import Cluster
from .copies import Copies
from .log_reader import LogReader
from .stream_pages import StreamPages


class HistoryPages:
    """A `PageSource` that adds a location's records to the pages of the nodes."""

    allows_pushes = False

    def __init__(self, nodes: Cluster, location: BackupLocation, notices: PartialResults) -> None:
        self._nodes, self._notices = nodes, notices
        self._copies = Copies(nodes, location, notices.warn)
        self._streams = StreamPages(nodes, self._copies)
        self.topic: StreamInfo | None = None
        """If set, `log_pages` omits the earlier streams of its name."""

    async def page(
        self, stream: str, options: ReadOptions, timeout: float | None, *, is_exact: bool
    ) -> Page:
        return await self._streams.page(stream, options, timeout, is_exact=is_exact)

    def log_pages(
        self, options: LogOptions, timeout: float | None = None
    ) -> AsyncGenerator[LogPage]:
        reader = LogReader(self._nodes, self._copies, self._notices.report, self.topic)
        return reader.pages(options, timeout)

    async def topic_pages(
        self, topic: str, options: LogOptions, timeout: float | None
    ) -> AsyncGenerator[LogPage]:
        """Like `log_pages`, for a read by a topic's name."""
        info = await self._nodes.stream(topic)
        reader = LogReader(self._nodes, self._copies, self._notices.report, info)
        async with aclosing(reader.pages(options, timeout)) as pages:
            async for page in pages:
                yield page
                del page  # a wait may follow

    def close(self) -> None:
        """Remove the temporary files, without waiting for a reader."""
        self._copies.close()


class AsyncHistoryClient(AsyncClient):
    """An `AsyncClient` that also reads the records that were trimmed; see `HistoryClient`."""

    _source: HistoryPages

    def __init__(
        self,
        location: str | os.PathLike[str],
        urls: Sequence[str] | str | None = None,
        **options: Any,
    ) -> None:
        try:
            parsed = parse_location(os.fspath(location))
        except InvalidLocation as error:
            raise ValueError(str(error)) from error
        super().__init__(urls, **options)
        self._source = HistoryPages(Cluster(self._caller, self._timeout), parsed, self._partial)

    def _new_topic_pages(self, name: str, read: ReadPages, timeout: float | None) -> TopicPages:
        replay = partial(self._source.topic_pages, name, timeout=timeout)
        return super()._new_topic_pages(name, replay, timeout)

    def table(self, stream: str) -> NoReturn:
        raise InvalidRequest(
            f"a table of {stream} would lack the keys that only history has. Use a client without"
            " history for the retained keys; for all, `read_pages` or `cute read --current"
            " --history`"
        )

    async def close(self) -> None:
        try:
            await super().close()
        finally:
            self._source.close()


async def omit_earlier_topics(client: AsyncClient, topic: str) -> None:
    """Make a history client that reads only `topic` omit its predecessors in the global order."""
    assert isinstance(client, AsyncHistoryClient)
    client._source.topic = await client.stream(topic)  # noqa: SLF001


class HistoryClient(Client):
    """A `Client` that reads trimmed records from the `location` of `cute history copy`.

    Reads, tails and consumers, by name or in the global order, include the trimmed records.
    Those of one transaction come by stream name, not in the order of its parts. Records that the
    location lacks too raise Gap; its `facts["why"]` is `expired`, `missing`, `damaged`, `trim`
    if they were never copied, or `compacted` if a late copy may have missed a tombstone. Searches,
    queries, counts, `get` and workers cover only the nodes' records, and `table` is refused.

    The other arguments are those of `Client`. `AsyncHistoryClient` is the same for asyncio.
    """

    def __init__(
        self,
        location: str | os.PathLike[str],
        urls: Sequence[str] | str | None = None,
        **options: Any,
    ) -> None:
        self._async_client = partial(AsyncHistoryClient, location)
        super().__init__(urls, **options)
