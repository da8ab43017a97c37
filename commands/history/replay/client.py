"""The clients that read trimmed records from a location."""

from __future__ import annotations

import os
from collections.abc import AsyncGenerator, Sequence
from functools import partial
from typing import Any

from cute_logger.client import AsyncClient, Client, LogPage, Page
from cute_logger.client.api.partial_results import PartialResults
from cute_logger.client.api.read_options import ReadOptions
from cute_logger.client.global_order.options import LogOptions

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

    async def page(
        self, stream: str, options: ReadOptions, timeout: float | None, *, is_exact: bool
    ) -> Page:
        return await self._streams.page(stream, options, timeout, is_exact=is_exact)

    def log_pages(
        self, options: LogOptions, timeout: float | None = None
    ) -> AsyncGenerator[LogPage, None]:
        return LogReader(self._nodes, self._copies, self._notices.report).pages(options, timeout)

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

    async def close(self) -> None:
        try:
            await super().close()
        finally:
            self._source.close()


class HistoryClient(Client):
    """A `Client` that reads trimmed records from the `location` of `cute history copy`.

    Reads, tails and consumers, of one stream or in the global order, include the trimmed records.
    Those of one transaction come by stream name, not in the order of its parts. Records that the
    location lacks too raise Gap; its `facts["why"]` is `expired`, `missing`, `damaged`, or `trim`
    if they were never copied. Searches, queries, counts, `get` and workers cover only the nodes'
    records.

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
