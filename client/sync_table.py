"""The live table for code without asyncio."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import suppress
from typing import Any, Self

from .blocking.loop_thread import LoopThread
from .errors import ClientUnusable
from .parameters.signatures import same_parameters_as
from .sync_loops import SyncIterator, each_page
from .table import Table, TableMapping
from .table_contents import Change, Contents


class SyncTable(TableMapping):
    """A `Table` for ordinary `with`, made by `Client.table`.

    The client's own thread keeps it up to date. Any thread may read it, without waiting for that
    one. The child of a fork needs a table of its own.
    """

    def __init__(self, thread: LoopThread, table: Table) -> None:
        super().__init__(table._follower)
        self._thread = thread
        self._table = table

    def _contents(self) -> Contents:
        if self._thread.is_inherited:
            raise ClientUnusable("this table was opened before a fork, and belongs to the parent")
        if self._thread.is_closed:
            raise ClientUnusable("the client is closed")
        return super()._contents()

    def __enter__(self) -> Self:
        try:
            self._thread.run(self._table.__aenter__())
        except KeyboardInterrupt, SystemExit:  # it may have come after the load
            self._thread.submit(self._table.__aexit__())
            raise
        return self

    def __exit__(self, *_: object) -> None:
        if self._thread.is_running:
            with suppress(ClientUnusable):  # another thread has just closed the client
                self._thread.run(self._table.__aexit__())

    @same_parameters_as(Table.catch_up)
    def catch_up(self, *args: Any, **options: Any) -> None:
        self._thread.run(self._table.catch_up(*args, **options))

    @same_parameters_as(Table.wait_for)
    def wait_for(self, *args: Any, **options: Any) -> None:
        self._thread.run(self._table.wait_for(*args, **options))

    @same_parameters_as(Table.changes)
    def changes(self) -> SyncIterator[list[Change]]:
        async def listen() -> AsyncGenerator[list[Change]]:
            return self._table.changes()

        return each_page(self._thread, self._thread.run(listen()))
