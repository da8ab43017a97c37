"""The live table for code without asyncio."""

from __future__ import annotations

import threading
from collections.abc import AsyncGenerator, Iterator, KeysView
from contextlib import suppress
from inspect import currentframe
from typing import Any, NamedTuple, Self

from .blocking.loop_thread import LoopThread
from .errors import ClientUnusable
from .parameters.signatures import same_parameters_as
from .record import Record
from .sync_loops import SyncIterator, each_page
from .table import Table, TableMapping
from .table_contents import Change, Contents


class _Copy(NamedTuple):
    """The records that a running `dict(table)` has yet to look up."""

    instruction: object
    records: dict[bytes, Record]


class _Copying(threading.local):
    copy: _Copy | None = None


class _Keys(KeysView[bytes]):
    """The keys of a table that another thread changes.

    `dict(table)`, `{**table}` and `update` call `keys`, iterate, and then look up each key, all in
    one instruction of their caller. Those look-ups, and no others, get the iteration's state.
    """

    def __init__(self, table: SyncTable, instruction: object) -> None:
        super().__init__(table)
        self._table, self._instruction = table, instruction

    def __iter__(self) -> Iterator[bytes]:
        if _calling_instruction() != self._instruction:
            return iter(self._table)
        records = self._table.copy()
        self._table._copying.copy = _Copy(self._instruction, records) if records else None
        return iter([*records])


def _calling_instruction() -> object:
    """Return an identity of the instruction that has called this function's caller."""
    frame = currentframe()
    frame = frame and frame.f_back and frame.f_back.f_back
    return frame and (id(frame), frame.f_code, frame.f_lasti)


class SyncTable(TableMapping):
    """A `Table` for ordinary `with`, made by `Client.table`.

    The client's own thread keeps it up to date. Any thread may read it, without waiting for that
    one. The child of a fork needs a table of its own.
    """

    def __init__(self, thread: LoopThread, table: Table) -> None:
        super().__init__(table._follower)
        self._thread = thread
        self._table = table
        self._copying = _Copying()

    def keys(self) -> KeysView[bytes]:
        """Return a view of the keys."""
        return _Keys(self, _calling_instruction())

    def __getitem__(self, key: bytes | str) -> Record:
        if (copy := self._copying.copy) is not None:
            is_copying = copy.instruction == _calling_instruction()
            record = copy.records.pop(key, None) if is_copying and isinstance(key, bytes) else None
            if record is None or not copy.records:
                self._copying.copy = None
            if record is not None:
                return record
        return super().__getitem__(key)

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
