"""SQLite in a simulation: real files, but statements take virtual time.

A process may be killed before any statement; its open transaction is then rolled back, and its
locks are released.
"""

from __future__ import annotations

import sqlite3
import weakref
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Any, Final, Literal, Self

from .kernel import kernel

STATEMENT_S: Final = 0.0002
BUSY_S: Final = 0.005
"""Pause before retrying a statement that found the database locked."""

_connect: Final = sqlite3.connect


class Cursor(sqlite3.Cursor):
    connection: Connection

    def execute(self, sql: str, parameters: Any = (), /) -> Self:
        return self.connection.retry_while_locked(partial(super().execute, sql, parameters))

    def executemany(self, sql: str, rows: Iterable[Any], /) -> Self:
        return self.connection.retry_while_locked(partial(super().executemany, sql, list(rows)))

    def executescript(self, script: str, /) -> sqlite3.Cursor:
        return self.connection.retry_while_locked(partial(super().executescript, script))


class Connection(sqlite3.Connection):
    timeout_s: float
    cursors: weakref.WeakSet[sqlite3.Cursor]

    def cursor(self, factory: Any = Cursor) -> Any:
        cursor = super().cursor(factory)
        self.cursors.add(cursor)
        return cursor

    def execute(self, *args: Any) -> Any:
        return self.cursor().execute(*args)

    def executemany(self, *args: Any) -> Any:
        return self.cursor().executemany(*args)

    def executescript(self, *args: Any) -> Any:
        return self.cursor().executescript(*args)

    def commit(self) -> None:
        self.retry_while_locked(super().commit)

    def __del__(self) -> None:
        """Close without a warning: a simulated process may end without closing, like a real one."""
        with suppress(sqlite3.ProgrammingError):  # it belongs to another thread
            self.close()

    def __exit__(self, kind: type[BaseException] | None, *_: Any) -> Literal[False]:
        try:
            if kind is None:
                self.commit()
        finally:
            self.rollback()
        return False

    def retry_while_locked[T](self, statement: Callable[[], T]) -> T:
        """Run a statement, retrying in virtual time while the database is locked.

        SQLite's own busy timeout would block the interpreter, so the lock's holder could never run.
        """
        process = kernel.process
        if not self.in_transaction:  # else its lock would stop a standby too
            process.before_step("uses SQLite")
        if process is not kernel.outside:
            kernel.sleep(kernel.delay_s(STATEMENT_S))
        deadline = kernel.scheduler.now + self.timeout_s
        changes, was_open = self.total_changes, self.in_transaction
        while True:
            try:
                result = statement()
            except sqlite3.OperationalError as error:
                if error.sqlite_errorname != "SQLITE_BUSY" or kernel.scheduler.now >= deadline:
                    raise
                kernel.sleep(BUSY_S)
            else:
                if not self.in_transaction and (was_open or self.total_changes != changes):
                    process.on_effect()
                return result


def connect(database: Any, timeout: float = 5.0, *args: Any, **options: Any) -> sqlite3.Connection:
    wanted = options.pop("factory", sqlite3.Connection)
    factory: Any = Connection
    if wanted is not sqlite3.Connection:
        factory = type(wanted.__name__, (wanted, Connection), {})
    if args:
        args = (0, *args)
    else:
        options["timeout"] = 0  # Python 3.15 takes it only by name
    connection: Connection = _connect(database, *args, factory=factory, **options)
    connection.timeout_s, connection.cursors = timeout, weakref.WeakSet()
    with suppress(sqlite3.OperationalError):  # locked: then it is only slower
        sqlite3.Cursor(connection).execute("PRAGMA synchronous = OFF")  # it never loses power
    kernel.process.held[_make_closer(connection)] = None
    return connection


def _make_closer(connection: Connection) -> Callable[[], None]:
    """Return a function that releases the connection's locks, unless it was collected."""
    reference = weakref.ref(connection)

    def close() -> None:
        if (living := reference()) is not None:
            # A cursor in the middle of a SELECT would keep its lock beyond `close`.
            for cursor in list(living.cursors):
                with suppress(sqlite3.ProgrammingError):  # closed already
                    cursor.close()
            living.close()

    return close


def install() -> None:
    for module in (sqlite3, sqlite3.dbapi2):
        vars(module).update(connect=connect)
